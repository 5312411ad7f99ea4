"""Lets a client reach a kv-node through a forwarded port.

A kv-node serves its controller and its group on one port. The configuration contains the address that the node
advertises for its group. Behind ``docker -p`` or ``ssh -L``, that address leads nowhere on the client's machine, or
even to another store. The client therefore replaces it with the address at which it reached the controller.
"""

from contextlib import suppress

from twisted_kv.common.codec import Malformed
from twisted_kv.state_machine.controller_commands import ConfigurationAnswer
from twisted_kv.transport.protocol import ANSWERS


class ForwardedNode:
    """Maps a kv-node's advertised address to the address at which it answered the last configuration query."""

    def __init__(self) -> None:
        self._advertised = self._reached_at = ""

    def learn(self, encoded: bytes, endpoint: str) -> bytes:
        """Record the node's addresses from its answer to CTL_QUERY at this endpoint. Return the answer unchanged."""
        with suppress(Malformed):
            answer = ANSWERS.decode(encoded)
            if isinstance(answer, ConfigurationAnswer):
                self._advertised, self._reached_at = answer.node_endpoint, endpoint
        return encoded

    def resolve(self, endpoint: str) -> str:
        """Return the address at which a group's server can be reached."""
        return self._reached_at if endpoint == self._advertised != "" else endpoint
