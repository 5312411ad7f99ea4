"""Checkers: invariants that are verified at every step, and checks of the whole history of client calls.

Begin with ``invariants`` for the former, and with ``linearizability`` for the latter.
"""
