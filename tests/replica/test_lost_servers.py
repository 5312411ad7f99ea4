"""A recovered controller asks the lost ones before it starts."""

import pytest
from test_recovery import recover_from
from twisted.internet.defer import ensureDeferred

from twisted_kv.errors import StartRefused
from twisted_kv.replica.lost_servers import check_recovery, lost_endpoints


def check(member):
    results = []
    ensureDeferred(check_recovery(member.parts, member.record, member.greetings)).addBoth(results.append)
    return results[0]


@pytest.mark.parametrize("running", [(1,), (1, 2)])
def test_a_recovered_server_is_refused_while_the_majority_runs(make_group, running):
    """Only before its first start."""
    group = make_group()
    group.initialize(1)
    assert lost_endpoints(group.members[3].parts, group.members[3].record) == []
    for node in {1, 2, 3} - {*running}:
        group.stop(node)
    recover_from(group, 3)
    group.start(3)
    refused = check(group.members[3])
    if len(running) == 2:
        assert refused.check(StartRefused) and "node 1, 2 still run" in refused.value.text
        group.stop(1)
        group.stop(2)
        assert "have gone on without it" in check(group.members[3]).value.text, "it can boot first"
        return
    assert refused is None
    group.start(2)
    group.advance(0.1)
    assert check(group.members[3]) is None
