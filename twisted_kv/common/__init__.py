"""Definitions and helpers that every layer uses: limits, message encoding, memory accounting and timers.

Start with ``constants``.
"""
