"""Converts the files of earlier releases when a directory is opened. Start with ``conversion``.

Only file formats are converted. The entries in an old log keep their rules (state_machine/replay).
"""
