"""The AccessControl of a server in memory, which has neither threads nor real TLS."""

from collections.abc import Callable
from typing import Any

from twisted.internet.defer import succeed

from twisted_kv.listeners.access.control import AccessControl
from twisted_kv.state_machine.users import Users


class FakeTls:
    """The certificate of a client is the attribute ``identity`` of its transport."""

    def client_of(self, transport: Any) -> Any:
        return getattr(transport, "identity", None)


def fake_access(clock: Any, users: Callable[[], Users] = Users, has_tls: bool = True) -> AccessControl:
    access = AccessControl(clock, FakeTls() if has_tls else None)  # type: ignore[arg-type]
    access.users = users
    access.run_in_thread = lambda work: succeed(work())  # type: ignore[method-assign]
    return access
