"""Memory and disk space limits for processes, requests and groups, and hints for the allocator.

Start with ``process_memory``, which finds how much memory a process may use.
"""
