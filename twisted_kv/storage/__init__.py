"""Stores a member's log and its applied state, each in an SQLite file.

All calls block, so callers run them through an IDisk. Start with ``directory``, which opens a ``log_store`` and a
``data_store``. ``schema`` describes the format.
"""
