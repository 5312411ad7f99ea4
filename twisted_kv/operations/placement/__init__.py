"""Decides which servers run on which hosts, and which shards to exchange to balance the load.

Start with ``rules.steps``, a pure function from a ``layout.Layout`` to the steps that may be taken next. ``occupancy``
ranks the hosts for a new server, ``leaders`` ranks a group's voters, ``balance`` chooses shards, ``growth`` decides
when to add groups, and ``effects`` turns a step into a change to the host table. ``survival`` counts the hosts that may
fail or stop. hosts/arranger executes the steps. See docs/internals/placement.md.
"""
