"""Every operation through a real server with users: it works, and tells and changes nothing without the right."""

from collections.abc import Iterator
from typing import Any, NamedTuple

import pytest
from twisted.internet.defer import Deferred

from tests.support.certificates import Certificates
from tests.support.real_processes import RealServers
from twisted_kv.blocking import Clerk, ControllerClerk
from twisted_kv.errors import KVError, NotAuthorized
from twisted_kv.operations.admin.local_cluster import free_ports
from twisted_kv.simulation.checkers import independent_rules
from twisted_kv.state_machine.commands import Done
from twisted_kv.state_machine.operations import OPERATIONS
from twisted_kv.state_machine.transactions import Step, Transaction

pytestmark = pytest.mark.process

SECONDS = 120.0
ARGUMENTS = {"value": "5", "number": "5", "nothing": None}
VALUE_BYTES = 1000


class Clerks(NamedTuple):
    """Clients of one server: an administrator, a user who may only read, and one who may only write."""

    admin: Clerk
    reader: Clerk
    writer: Clerk


@pytest.fixture(scope="module")
def clerks(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Clerks]:
    path = tmp_path_factory.mktemp("rights")
    certificates = Certificates(path)
    own = certificates.of("node/1")
    port = free_ports(1)[0]
    files = [f"--tls-ca={certificates.ca}", f"--tls-cert={own.certificate}", f"--tls-key={own.key}"]
    endpoints = [f"tls:127.0.0.1:{port}"]
    with RealServers(path) as servers:
        servers.start_node(*files, port=port)
        with (
            ControllerClerk(endpoints, credentials=certificates.of("admin/alice")) as controllers,
            Clerk(endpoints, credentials=certificates.of("admin/alice")) as admin,
            Clerk(endpoints, credentials=certificates.of("client/reader")) as reader,
            Clerk(endpoints, credentials=certificates.of("client/writer")) as writer,
        ):
            admin.put("k", "v", timeout=SECONDS)
            controllers.set_user("writer", writes=[""], timeout=SECONDS)
            controllers.set_user("reader", reads=[""], timeout=SECONDS)
            while isinstance(outcome_of(lambda: reader.get("k", timeout=SECONDS)), NotAuthorized):
                pass  # The group has not got the table with both users yet.
            yield Clerks(admin, reader, writer)


def outcome_of(call: Any) -> Any:
    """Return the result or the error of a call."""
    try:
        return call()
    except KVError as error:
        return error


def send(clerk: Clerk, verb: str, key: str, is_step: bool) -> Any:
    """Send an operation, or a transaction that consists of it; return the result or the error."""
    argument = ARGUMENTS[OPERATIONS[verb].argument]

    def call(wrapped: Any) -> Deferred[Any]:
        if not is_step:
            return wrapped.router.begin(verb, key, argument, None, SECONDS)
        done = wrapped.router.execute(key, Transaction((), (Step(verb, key, argument),)), SECONDS)
        return done.addCallback(lambda result: result.results[0])

    return outcome_of(lambda: clerk._call(call))


@pytest.mark.parametrize("is_step", [False, True], ids=["alone", "in a transaction"])
@pytest.mark.parametrize("verb", OPERATIONS)
def test_an_operation_tells_and_changes_nothing_without_the_right(clerks: Clerks, verb: str, is_step: bool) -> None:
    """Values of the same size and type look the same to a user who may not read them."""
    told = []
    for old in ("71", "82"):
        key = f"{{rights}}/{verb}/{is_step}/{old}"
        clerks.admin.put(key, old, timeout=SECONDS)
        refused = send(clerks.reader, verb, key, is_step)
        assert isinstance(refused, NotAuthorized) and repr(key) in refused.text
        assert clerks.admin.entry(key, timeout=SECONDS).version == 1
        told.append(str(send(clerks.writer, verb, key, is_step)).replace(key, "KEY"))

        clerks.admin.put(key, old, timeout=SECONDS)
        new, outcome = independent_rules.execute(old, verb, ARGUMENTS[OPERATIONS[verb].argument], VALUE_BYTES)
        assert isinstance(outcome, Done)
        assert send(clerks.admin, verb, key, is_step) == outcome.value
        assert clerks.admin.get(key, None, timeout=SECONDS) == new
    assert told[0] == told[1]


def test_a_refused_transaction_that_only_reads_names_the_key(clerks: Clerks) -> None:
    """Locks, queues and ``once`` read in this way, from keys that the user has never seen."""
    with pytest.raises(NotAuthorized, match=r"may not read this key.*\(the key is 'hidden'\)"):
        clerks.writer.exists("hidden")
