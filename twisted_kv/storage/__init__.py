"""A member's files: its log and its applied state, both in SQLite. All calls block, so an IDisk runs them.

Start with ``directory``, which opens a ``log_store`` and a ``data_store``. ``schema`` describes the format.
"""
