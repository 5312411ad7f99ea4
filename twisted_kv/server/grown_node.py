"""Stops a ``kv-node`` whose directories were copied, and have grown to a cluster.

It has the id of that cluster, so clients would trust it, and it would acknowledge writes that the cluster never gets.
It learns of the cluster if it has the address of a controller, because the other controllers greet that one.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from twisted.internet.defer import Deferred, ensureDeferred
from twisted.python.failure import Failure

from twisted_kv.codec import Malformed
from twisted_kv.errors import StartRefused
from twisted_kv.interfaces import Handler, ILogStore
from twisted_kv.replica.membership.greetings import Greetings
from twisted_kv.replica.membership.member_record import MemberRecord
from twisted_kv.state_machine.members import Relation
from twisted_kv.transport.protocol import HELLO, Hello

GROWN_FACT: Final = "grown"
"""Name of the fact in the directory of the controller; its value is the address of a controller of the cluster."""
GROWN: Final = (
    "a copy of this directory has grown to a cluster, with a controller at {}: this kv-node has older data; disable "
    "its service"
)


def refuse_if_grown(log: ILogStore) -> None:
    """Raise StartRefused if the controller with this log has learned of the cluster at an earlier start."""
    if endpoint := log.identity().get(GROWN_FACT):
        raise StartRefused(GROWN.format(endpoint))


def stop_if_grown(
    greet: Handler, record: MemberRecord, greetings: Greetings, failed: Callable[[Failure], None]
) -> Handler:
    """Return a handler of PEER_HELLO that answers like ``greet``, and checks the controllers that greet.

    Args:
        record, greetings: of the controller.
    """

    def find_later(hello: Hello | None) -> str:
        """Return the address of the sender, if it has a later record of these controllers."""
        if hello is None or hello.membership is None:
            return ""
        own, members = record.members, hello.membership.members
        is_later = own.relation_of(members) is not Relation.OTHER and members.epoch > own.epoch
        return members.endpoints.get(hello.node, "") if is_later else ""

    async def check(endpoint: str) -> None:
        if find_later(await greetings.ask(endpoint)):  # only answers count
            await record.mark({GROWN_FACT: endpoint})
            failed(Failure(StartRefused(GROWN.format(endpoint))))

    def handle(body: bytes) -> Deferred[bytes]:
        try:
            endpoint = find_later(HELLO.decode(body))
        except Malformed:
            endpoint = ""
        if endpoint:
            ensureDeferred(check(endpoint))
        return greet(body)

    return handle
