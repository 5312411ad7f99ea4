"""A bounded, exhaustive search of the schedules of a few consensus cores.

Start with ``model``, which defines the states and steps. ``engine`` searches them.
"""
