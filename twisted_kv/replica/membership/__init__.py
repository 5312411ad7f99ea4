"""Group membership: admission of servers, membership changes, groups of two, and recovery.

Start with ``member_record``, the list of members that each directory stores. ``handshakes`` exchanges these records
between servers, and ``epochs`` starts a new consensus core when the voters change.
"""
