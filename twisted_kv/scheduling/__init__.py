"""Timers, tasks, Deferreds and the callers that share a leader. Each module can be read alone."""
