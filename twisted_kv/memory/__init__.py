"""The memory of a process: its limit, the guard for requests, and its heap. Begin with ``process_memory``."""
