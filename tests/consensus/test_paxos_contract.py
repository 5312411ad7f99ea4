"""The contract tests with Paxos, whose log keeps accepted entries after a snapshot."""

import pytest

from tests.consensus.consensus_contract import CHECKS, Group
from twisted_kv.consensus.paxos.node import PaxosNode


@pytest.mark.parametrize("check", CHECKS, ids=lambda check: check.__name__)
def test_contract(check, monkeypatch):
    monkeypatch.setattr(Group, "keeps", True)
    check(PaxosNode)
