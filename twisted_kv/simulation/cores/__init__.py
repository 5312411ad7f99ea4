"""Tests of the Raft and Paxos cores alone, without replicas or state machines.

Start with ``model_checker``, which explores all schedules of a small group. ``fuzzer`` tries long random ones.
"""
