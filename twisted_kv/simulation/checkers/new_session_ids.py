"""Checks that a Clerk uses a new ID when it reopens a session that the servers have forgotten.

With the old id, servers could find the forgotten session, or use its number again for writes that were never executed
under it.
"""

from math import inf

from twisted.internet.defer import Deferred

from twisted_kv.interfaces import INetwork, connections_of
from twisted_kv.simulation.checkers.checkers import NEW_SESSION_ID, ReportViolation
from twisted_kv.simulation.checkers.independent_rules import shard_of_key
from twisted_kv.state_machine.commands import OPENS, WRITES, Done, Expired, Open, Write
from twisted_kv.transport.protocol import ANSWERS, KV_OPEN, KV_WRITE, Outcomes


class SessionIdChecker:
    """Wraps one Clerk's INetwork to check the IDs of the sessions that it opens.

    Args:
        report: called with the checker's name and the text of each violation.
        shards: number of shards.
    """

    def __init__(self, network: INetwork, report: ReportViolation, name: str, shards: int) -> None:
        self._network = network
        self.connections = connections_of(network)
        self._report = report
        self._name = name
        self._shards = shards
        self._nonces: dict[tuple[int, int], bytes] = {}
        self._forgotten: set[tuple[int, bytes]] = set()
        self.send = network.send
        self.watch = network.watch
        self.close = network.close

    def call(self, endpoint: str, verb: str, body: bytes, timeout: float, seconds_max: float = inf) -> Deferred[bytes]:
        result = self._network.call(endpoint, verb, body, timeout, seconds_max)
        if verb == KV_OPEN:
            opening = OPENS.decode(body)
            for shard in opening.shards:
                if (shard, opening.nonce) in self._forgotten:
                    self._report(
                        NEW_SESSION_ID, f"{self._name} opens a session in shard {shard} with the id of a forgotten one"
                    )
            result.addCallback(self._on_opened, opening)
        elif verb == KV_WRITE:
            result.addCallback(self._on_written, WRITES.decode(body))
        return result

    def _on_opened(self, answer: bytes, opening: Open) -> bytes:
        result = ANSWERS.decode(answer)
        if isinstance(result, Outcomes):
            for shard, outcome in zip(opening.shards, result.outcomes, strict=False):
                if isinstance(outcome, Done):
                    self._nonces[shard, outcome.value] = opening.nonce
        return answer

    def _on_written(self, answer: bytes, write: Write) -> bytes:
        result = ANSWERS.decode(answer)
        if isinstance(result, Outcomes):
            for operation, outcome in zip(write.operations, result.outcomes, strict=False):
                shard = shard_of_key(operation.key, self._shards)
                if isinstance(outcome, Expired) and (shard, operation.session) in self._nonces:
                    self._forgotten.add((shard, self._nonces[shard, operation.session]))
        return answer
