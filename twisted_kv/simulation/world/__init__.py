"""The simulated environment: virtual time, disks that fail, and networks that lose and delay messages.

Start with ``world``, which owns the clock, the random numbers and the trace of a run.
"""
