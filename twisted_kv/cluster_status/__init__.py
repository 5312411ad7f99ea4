"""The status of a whole cluster. It is collected from the single servers, so it needs no majority.

Begin with ``collector``. The command line and the console both show its report.
"""
