"""Decides which servers run on which hosts, and which shards are exchanged for the sake of load.

Begin with ``rules.steps``, a pure function from a ``layout.Layout`` to the steps that may be taken next.
``occupancy`` ranks the hosts for a new server, ``leaders`` ranks the voters of a group, ``balance`` chooses shards, and
``effects`` turns a step into a change of the table of hosts. ``survival`` counts the hosts that may fail or stop.
hosts/arranger executes the steps. See docs/internals/placement.md.
"""
