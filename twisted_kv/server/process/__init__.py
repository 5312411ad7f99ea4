"""Process setup for every server: its reactor, its logging, and its integration with the operating system.

Start with ``reactor_setup``. The modules are independent of each other, except that ``event_buffer`` stores events in
the format of ``json_log``.
"""
