"""Clients that were given servers of groups as controllers fail at once, with the reason."""

from typing import Any

import pytest
import pytest_twisted
from twisted.internet import reactor
from twisted.internet.defer import Deferred, ensureDeferred, fail, succeed

import twisted_kv
from twisted_kv.client.routing.leader_client import find_groups
from twisted_kv.errors import BadRequest
from twisted_kv.interfaces import CallNotAuthorized, NotSent
from twisted_kv.state_machine.configuration import Configuration
from twisted_kv.state_machine.controller_commands import ConfigurationAnswer
from twisted_kv.transport.network import PBNetwork
from twisted_kv.transport.protocol import ANSWERS, CTL_QUERY, IAM, WHO, Iam

ADVICE = "not a controller: give the endpoints of the controllers"
IS_GROUP = IAM.encode(Iam(100, 1, "identity"))
IS_CONTROLLER = IAM.encode(Iam(0, 1, "identity"))


@pytest.mark.parametrize(
    ("answers", "found"),
    [
        ([IS_GROUP], f"0 is a server of group 100, {ADVICE}"),
        ([CallNotAuthorized("who is not for user bob"), IS_GROUP], f"0 is a server of a group, {ADVICE}"),
        ([IS_GROUP, IS_CONTROLLER], ""),
        ([IS_GROUP, NotSent("it is starting")], ""),
        ([IS_GROUP, b"no answer to this"], ""),
    ],
)
def test_all_servers_must_be_of_groups(answers: list[Any], found: str) -> None:
    class Network:
        def call(self, endpoint: str, verb: str, body: bytes, timeout: float, *limit: float) -> Deferred[bytes]:
            answer = answers[int(endpoint)]
            return fail(answer) if isinstance(answer, Exception) else succeed(answer)

    endpoints = [str(number) for number in range(len(answers))]
    results: list[str] = []
    ensureDeferred(find_groups(Network(), endpoints, 1.0)).addCallback(results.append)  # type: ignore[arg-type]
    assert results == [found]


@pytest_twisted.ensureDeferred
async def test_calls_fail_at_once() -> None:
    """Not after their timeout."""
    network = PBNetwork(reactor)
    answer = ConfigurationAnswer("cluster", Configuration(0, (0,) * 8), "")
    servers = {
        "group": {WHO: lambda body: succeed(IS_GROUP)},
        "controller": {CTL_QUERY: lambda body: succeed(ANSWERS.encode(answer))},
    }
    listening = {name: await network.listen("tcp:0:interface=127.0.0.1", verbs, {}) for name, verbs in servers.items()}
    group, controller = [f"tcp:127.0.0.1:{port.getHost().port}" for port in listening.values()]
    clerk, admin = twisted_kv.Clerk(group, timeout=120), twisted_kv.ControllerClerk([group, group], timeout=120)
    for call in (clerk.get("k"), clerk.put("k", "v"), clerk.count(), clerk.configuration(), admin.query()):
        with pytest.raises(BadRequest, match=f"{group} is a server of group 100, {ADVICE}"):
            await call
    both = twisted_kv.Clerk([group, controller], timeout=120)
    assert (await both.configuration()).num == 0
    for each in (clerk, admin, both):
        await each.close()
    for port in listening.values():
        await port.stop()
    await network.close()
