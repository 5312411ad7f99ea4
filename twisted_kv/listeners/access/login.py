"""The result of a client's authentication."""

from dataclasses import dataclass, field

from twisted_kv.state_machine.users import Verifier


@dataclass(frozen=True)
class Login:
    """An authenticated client.

    Attributes:
        caller: the caller's name, as in state_machine/users.
        verifier: the verifier of the password that the client knows, or None if it needed no password.
        hashed_secret: the password's hash (transport/scram), if the client sent the password itself.
    """

    caller: str
    verifier: Verifier | None = None
    hashed_secret: bytes = field(default=b"", repr=False, compare=False)

    @property
    def name(self) -> str:
        """The name of the user or administrator, which is empty without TLS."""
        return self.caller.partition(":")[2]
