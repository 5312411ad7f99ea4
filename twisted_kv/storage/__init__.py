"""The files of one member: a log and the applied state, both in SQLite. All calls block; an IDisk runs them.

Begin with ``directory``, which opens a ``log_store`` and a ``data_store``. ``schema`` describes the format.
"""
