"""The result of a client's authentication."""

from __future__ import annotations

from dataclasses import dataclass, field

from twisted_kv.state_machine.users import Verifier


@dataclass(frozen=True)
class Login:
    """An authenticated client.

    Attributes:
        caller: as in state_machine/users.
        verifier: of the secret that the client knows; None: it needed none.
        hashed_secret: if the client has sent the secret itself (transport/scram).
    """

    caller: str
    verifier: Verifier | None = None
    hashed_secret: bytes = field(default=b"", repr=False, compare=False)

    @property
    def name(self) -> str:
        """The name of the user or administrator; empty without TLS."""
        return self.caller.partition(":")[2]
