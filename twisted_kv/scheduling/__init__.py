"""Timers, Deferreds and callers on the path of every call. Each module can be read alone."""
