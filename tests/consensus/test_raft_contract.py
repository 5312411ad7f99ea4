"""The contract tests with Raft, which also keeps the same term for an entry on all nodes (§5.3, Log Matching)."""

import operator

import pytest

from tests.consensus.consensus_contract import CHECKS, Group
from twisted_kv.consensus.raft.node import RaftNode


@pytest.mark.parametrize("check", CHECKS, ids=lambda check: check.__name__)
def test_contract(check, monkeypatch):
    monkeypatch.setattr(Group, "same", staticmethod(operator.eq))
    check(RaftNode)
