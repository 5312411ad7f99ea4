"""The status of a whole cluster. It is collected from the single servers, so it needs no majority.

Begin with ``report``, which defines the status of a member and the report of a cluster. ``collector`` makes the report,
and ``problems`` lists what is wrong in it. The command line and the console show both.
"""
