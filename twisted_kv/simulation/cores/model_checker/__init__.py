"""Exhaustive search of all schedules of a few consensus cores, within limits.

Begin with ``model``, which defines the states and steps. ``engine`` searches them.
"""
