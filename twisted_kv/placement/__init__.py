"""Decides which servers run on which hosts, and which shards are exchanged for the sake of load (docs/placement.md).

Begin with ``rules.steps``, a pure function from a ``layout.Layout`` to the steps that may be taken next. ``effects``
turns a step into a change of the table of hosts, and ``balance`` chooses shards. hosts/arranger executes the steps.
"""
