"""Reaches a kv-node's group at the same address as its controller, which may be a forwarded port.

The configuration contains the address that the node advertises. Behind ``docker -p`` or ``ssh -L``, that address leads
nowhere on the client's machine, or even to another store.
"""

from __future__ import annotations

from contextlib import suppress

from twisted_kv.codec import Malformed
from twisted_kv.state_machine.controller_commands import ConfigurationAnswer
from twisted_kv.transport.protocol import ANSWERS


class ForwardedNode:
    """The addresses of the kv-node that answered a network's last configuration query, if any."""

    def __init__(self) -> None:
        self._advertised = self._reached_at = ""

    def learn(self, encoded: bytes, endpoint: str) -> bytes:
        """Read an answer to CTL_QUERY from this endpoint, and return it unchanged."""
        with suppress(Malformed):
            answer = ANSWERS.decode(encoded)
            if isinstance(answer, ConfigurationAnswer):
                self._advertised, self._reached_at = answer.node_endpoint, endpoint
        return encoded

    def resolve(self, endpoint: str) -> str:
        """Return the address at which a group's server can be reached."""
        return self._reached_at if endpoint == self._advertised != "" else endpoint
