"""The simulator's checkers, which verify invariants at every step, and the whole history of client calls.

Start with ``invariants`` for the step-by-step checks, and with ``linearizability`` for the history checks.
"""
