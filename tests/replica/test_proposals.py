"""Commands that wait before they are logged."""

from random import Random
from types import SimpleNamespace

import pytest
from twisted.internet.defer import Deferred, succeed
from twisted.internet.task import Clock

from twisted_kv.common.scheduling.callers import BEGUN_WORK
from twisted_kv.replica.log.proposals import Hold, Proposals
from twisted_kv.replica.settings import MEMBER_SETTINGS
from twisted_kv.state_machine.commands import GROUP_COMMANDS, Begin, Operation, Write, WrongGroup
from twisted_kv.state_machine.operations import PUT


@pytest.mark.pure
@pytest.mark.parametrize("kind", [Write, Begin])
def test_a_write_is_not_logged_if_its_shard_has_left_while_it_waited(kind):
    logged, answers, turned_away = [], [], (WrongGroup(2, 1),)
    one_shard = SimpleNamespace(shards=(1,))
    machine = SimpleNamespace(hold=set, configuration=one_shard, wrong_group_outcomes=lambda _: turned_away)
    parts = SimpleNamespace(
        settings=MEMBER_SETTINGS, group_machine=machine, random=Random(0), clock=Clock(), election_ticks=0
    )
    proposals = Proposals(parts, logged.append, SimpleNamespace(add=lambda _: Deferred()), lambda: succeed(None))
    proposals.submit(b"long work", BEGUN_WORK, hold := Hold(frozenset([0])), 0)
    write = GROUP_COMMANDS.encode(kind((Operation(PUT, "key", "value", 1, 1, 1),)))
    proposals.submit(write, BEGUN_WORK, None, 0).addCallback(answers.append)
    assert not answers
    proposals.release(hold)
    assert (logged, answers) == ([b"long work"], [turned_away])
