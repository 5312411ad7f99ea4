"""Decides which servers run on which hosts, and which shards are exchanged for the sake of load.

Begin with ``rules.steps``, a pure function from a ``layout.Layout`` to the steps that may be taken next.
``occupancy`` ranks the hosts for a new server, ``balance`` chooses shards, and ``effects`` turns a step into a change
of the table of hosts. hosts/arranger executes the steps. See docs/internals/placement.md.
"""
