"""Tests of the Raft and Paxos cores alone, without replicas or state machines.

``model_checker`` explores all schedules of a small group, and ``fuzzer`` tries long random ones.
"""
