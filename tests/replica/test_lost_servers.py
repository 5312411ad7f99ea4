"""A recovered controller asks the lost ones before it starts."""

import pytest
from msgspec.structs import replace
from twisted.internet.defer import ensureDeferred, succeed

from tests.replica.test_recovery import recover_from
from twisted_kv.errors import StartRefused
from twisted_kv.replica.membership.fencing import OTHER_RECOVERY
from twisted_kv.replica.membership.lost_servers import check_recovery, lost_endpoints
from twisted_kv.state_machine.members import Membership
from twisted_kv.transport.peer_messages import HELLO
from twisted_kv.transport.protocol import PEER_HELLO


def check(member):
    results = []
    ensureDeferred(check_recovery(member.parts, member.record, member.handshakes)).addBoth(results.append)
    return results[0]


@pytest.mark.slow
@pytest.mark.parametrize("running", [(1,), (1, 2)])
def test_a_recovered_server_is_refused_while_the_majority_runs(make_group, running):
    """Only before its first start."""
    group = make_group()
    group.initialize(1)
    assert lost_endpoints(group.members[3].parts, group.members[3].record.listed) == []
    for node in {1, 2, 3} - {*running}:
        group.stop(node)
    recover_from(group, 3)
    group.start(3)
    refused = check(group.members[3])
    if len(running) == 2:
        assert refused.check(StartRefused) and "(node 1, 2) still runs" in refused.value.text
        group.stop(1)
        group.stop(2)
        assert "have continued without it" in check(group.members[3]).value.text, "it can boot first"
        return
    assert refused is None
    group.start(2)
    group.advance(0.1)
    assert check(group.members[3]) is None


def test_a_recovered_server_is_refused_while_another_recovery_runs(make_group):
    """At every start, but not for good: the operator may stop the other one."""
    group = make_group()
    group.initialize(1)
    for node in (1, 2, 3):
        group.stop(node)
    recover_from(group, 3)
    group.start(3)
    member = group.members[3]
    assert check(member) is None
    rival = Membership(replace(member.record.members, identity="recovered from node 1"))
    group.network.handlers["e1"] = {
        PEER_HELLO: lambda _: succeed(HELLO.encode(member.handshakes.own(membership=rival)))
    }
    assert check(member).value.text == OTHER_RECOVERY.format("e1")
    del group.network.handlers["e1"]
    assert check(member) is None
