"""Who belongs to a group: admission of servers, changes of members, groups of two, and recovery.

Begin with ``member_record``, the list of members that each directory stores. ``handshakes`` compares it with those of
the other servers, and ``epochs`` starts a new consensus core when the voters change.
"""
