"""The status of a whole cluster. It is collected from the individual servers, so it needs no majority.

Start with ``report``, which defines a member's status and the cluster report. ``collector`` builds the report, and
``problems`` lists the problems that it shows. The command line and the console display both.
"""
