"""Plain calls to a server with authentication: a Clerk is made only for a caller that may use it."""

import pytest

from twisted_kv.errors import NotAuthorized
from twisted_kv.listeners.access.client_cache import CALLERS_MAX, FunctionCache
from twisted_kv.listeners.access.roles import CallerRole, RolePermissions
from twisted_kv.state_machine.users import Users
from twisted_kv.transport.tls import Identity


class NamedClerk:
    """A Clerk with its caller."""

    closed = False

    def __init__(self, caller):
        self.caller = caller

    def close(self):
        self.closed = True


def test_other_calls_neither_make_nor_close_a_clerk():
    made = []

    def make(caller):
        made.append(NamedClerk(caller))
        return made[-1]

    clerks = FunctionCache(make, lambda clerk: {"get": lambda: clerk.caller, "join": lambda: clerk.caller})

    def permissions(name):
        return RolePermissions(CallerRole.USER, Identity("prod", "client", name), name, {}, clerks.names, Users)

    bob = permissions("bob")
    assert bob.plain_function("get")() == "user:bob"
    for number in range(2 * CALLERS_MAX):
        other = permissions(f"other{number}")
        # Clerks make such calls to check the connection, and to send large values.
        for name in ("wire_ping", "wire_part", "kv_read", "nonsense"):
            assert other.plain_function(name) is None
        with pytest.raises(NotAuthorized):
            other.plain_function("join")
    assert [clerk.caller for clerk in made] == ["", "user:bob"]
    assert not any(clerk.closed for clerk in made)
