"""What the process of every server needs beside its replicas: its reactor, its log, and its ties to the system.

The modules are independent of each other, except that ``event_buffer`` keeps events in the form of ``json_log``.
"""
