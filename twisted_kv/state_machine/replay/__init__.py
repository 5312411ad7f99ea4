"""The rules by which earlier releases applied their logs, which every later release must keep.

A directory of an earlier release can have log entries after its checkpoint, and members have their checkpoints at
different positions. All of them must reach the same state, whichever version applies an entry.

Start with ``old_levels``. ``old_commands`` applies the commands of data formats 1 and 2.
"""
