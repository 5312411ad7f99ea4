"""Assembles the replicas and the network of a real server from its settings.

To add a consensus algorithm, add a row to ``CORES``.
"""

import os
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from random import Random
from typing import Any, Final, NamedTuple

import msgspec
from twisted.logger import Logger
from twisted.python.failure import Failure

from twisted_kv.client.routing.leader_pool import LeaderPool
from twisted_kv.common.codec import Codec
from twisted_kv.common.constants import (
    HISTORY_BYTES_DEFAULT,
    LOG_BYTES_MAX_DEFAULT,
    SHARDS_DEFAULT,
    VALUE_BYTES_DEFAULT,
)
from twisted_kv.common.memory.disk_space import DiskSpace
from twisted_kv.common.memory.process_memory import HISTORY_DIVISOR, LOG_DIVISOR, ProcessMemory, check_resource_limits
from twisted_kv.consensus.paxos.messages import MESSAGES as PAXOS_MESSAGES
from twisted_kv.consensus.paxos.node import PaxosNode
from twisted_kv.consensus.raft.messages import MESSAGES as RAFT_MESSAGES
from twisted_kv.consensus.raft.node import RaftNode
from twisted_kv.consensus.settings import settings_for
from twisted_kv.consensus.types import NOBODY
from twisted_kv.errors import BadRequest, StartRefused
from twisted_kv.interfaces import Handler, INetwork, IStateMachine
from twisted_kv.listeners.access.control import AccessControl
from twisted_kv.listeners.access.refusals import RefusalCounters
from twisted_kv.replica.assembly import assemble_controller, assemble_group
from twisted_kv.replica.group_memory import GroupMemory
from twisted_kv.replica.handlers.history_limits import HistoryLimits
from twisted_kv.replica.handlers.long_poll import LongPolls
from twisted_kv.replica.member import Member
from twisted_kv.replica.member_parts import MemberParts
from twisted_kv.server.process.open_files import connections_max
from twisted_kv.server.process.state_machine_events import event_logger
from twisted_kv.settings.credentials import load_security
from twisted_kv.settings.server_settings import Settings
from twisted_kv.state_machine.controller.config_controller import ControllerMachine
from twisted_kv.state_machine.controller_commands import ConfigurationAnswer, QueryConfiguration
from twisted_kv.state_machine.group.shard_group import GroupMachine
from twisted_kv.state_machine.users import OutdatedUsers, Users
from twisted_kv.storage.directory import ReplicaDirectory, open_directory, read_disk_space
from twisted_kv.storage.disk_executor import choose_disks, disk_for_long_work
from twisted_kv.storage.disk_quota import BtrfsQuota
from twisted_kv.transport.dispatcher import Authenticate
from twisted_kv.transport.listener import ConnectionLimits
from twisted_kv.transport.network import PBNetwork
lazy from twisted_kv.listeners.access.broker import Authenticator
lazy from twisted_kv.transport.tls import HOST_PREFIX, TlsContext

Failed = Callable[[Failure], None]


class Algorithm(NamedTuple):
    """A consensus algorithm: the class of its core, and the codec of its messages."""

    make: type[RaftNode | PaxosNode]
    codec: Codec[tuple[Any, ...]]


CORES: Mapping[str, Algorithm] = {
    "raft": Algorithm(RaftNode, RAFT_MESSAGES),
    "paxos": Algorithm(PaxosNode, PAXOS_MESSAGES),
}


def make_network(settings: Settings, reactor: Any) -> PBNetwork:
    """Return the network of a server process.

    Raises:
        StartRefused: the certificate files cannot be used.
    """
    limits = ConnectionLimits(connections_max(settings))
    return PBNetwork(reactor, limits=limits, security=_security(settings), random=fresh_random())


def make_authenticator(
    settings: Settings,
    network: PBNetwork,
    access: AccessControl,
    handlers: Mapping[str, Handler],
    plain_functions: Callable[[str], Mapping[str, Callable[..., Any]]],
    users: Callable[[], Users],
) -> Authenticate | None:
    """Give all listeners the user table, and return the function that authenticates ``--listen`` clients.

    Without TLS, return None, since every client may make every call.

    Raises:
        StartRefused: the certificate is not for this server.
    """
    access.users = users
    if settings.credentials is None:
        return None
    security: Any = network.security
    own = security.identity()
    wanted = {
        "controller": f"controller/{settings.node}",
        "group": f"group/{settings.gid}/{settings.node}",
        "host": f"node/{HOST_PREFIX}{settings.host_id}",
    }
    if own is None or f"{own.kind}/{own.name}" != wanted.get(settings.kind, "node/1"):
        raise StartRefused(
            f"--tls-cert {settings.tls_cert} is for {own or 'no server'}; this server needs one for "
            f"twisted-kv://LABEL/{wanted.get(settings.kind, 'node/1')}"
        )
    return Authenticator(access, own, handlers, plain_functions).authenticate


def _security(settings: Settings) -> TlsContext | None:
    try:
        return load_security(settings.credentials)
    except BadRequest as error:
        raise StartRefused(error.text) from None


def make_controller(
    settings: Settings, reactor: Any, network: INetwork, failed: Failed, directory: ReplicaDirectory | None = None
) -> Member:
    """Return a member of the controllers. It closes its directory when it stops, or if this fails.

    Args:
        directory: an open directory, or None to open the one in the settings.
    Raises:
        StartRefused: the directory cannot be used.
    """
    machine = ControllerMachine(event_logger({"kind": "controller", "gid": 0, "node": settings.node}, reactor))
    shards, value_bytes_max = settings.shards or SHARDS_DEFAULT, settings.value_bytes_max or VALUE_BYTES_DEFAULT
    with _open_parts(settings, reactor, network, machine, directory, ProcessMemory(settings.memory_max)) as parts:
        member = assemble_controller(parts, failed, time.time, shards, value_bytes_max)
    warn_about_ineffective_options(settings, machine, member.long_polls)
    return member


def make_group_member(
    settings: Settings,
    reactor: Any,
    network: INetwork,
    failed: Failed,
    directory: ReplicaDirectory | None = None,
    refusal_counters: RefusalCounters | None = None,
    memory: ProcessMemory | None = None,
) -> Member:
    """Return a member of a group, like ``make_controller``.

    Args:
        refusal_counters: counts refused operations.
        memory: the ProcessMemory of a server whose host changes its limit at run time.
    """
    check_resource_limits()
    memory = memory or ProcessMemory(settings.memory_max, now=reactor.seconds, processor_seconds=time.thread_time)
    on_event = event_logger({"kind": "group", "gid": settings.gid, "node": settings.node}, reactor, refusal_counters)
    machine = GroupMachine(settings.gid, on_event)
    history_bytes = _fit(settings.history_bytes, HISTORY_BYTES_DEFAULT, memory, HISTORY_DIVISOR)
    limits = HistoryLimits(settings.history_seconds, history_bytes)
    with _open_parts(settings, reactor, network, machine, directory, memory) as parts:
        pool = partial(LeaderPool, reactor, parts.random, network)
        return assemble_group(parts, failed, machine, settings.controllers, pool, settings.compare_seconds, limits)


def _fit(size: int, default: int, memory: ProcessMemory, divisor: int) -> int:
    """Return an option's size. If it is the default, cap it at the memory limit divided by ``divisor``."""
    return min(size, memory.read().limit_bytes // divisor) if size == default else size


def fresh_random() -> Random:
    """Return a generator with a seed from the operating system."""
    return Random(os.urandom(32))


@contextmanager
def _open_parts(
    settings: Settings,
    reactor: Any,
    network: INetwork,
    machine: IStateMachine,
    directory: ReplicaDirectory | None,
    memory: ProcessMemory,
) -> Iterator[MemberParts]:
    """Yield a member's parts, using real disks. If the member fails to start, close its directory and disks."""
    core, core_settings = CORES[settings.consensus], settings_for(settings.round_trip_ms / 1000)
    directory, random = directory or open_directory(str(settings.data)), fresh_random()
    log_disk, read_disk = choose_disks(str(settings.data), reactor, 2)
    data_disk = disk_for_long_work(reactor, log_disk)
    try:
        yield MemberParts(
            kind="group" if settings.gid else "controller",
            gid=settings.gid,
            node=settings.node,
            peers=dict(settings.peers),
            directory=directory,
            log_disk=log_disk,
            data_disk=data_disk,
            read_disk=read_disk,
            network=network,
            clock=reactor,
            random=random,
            make_core=lambda node, voters, restored, applied: core.make(
                node, voters, restored, random, applied=applied, settings=core_settings
            ),
            codec=core.codec,
            consensus=settings.consensus,
            machine=machine,
            log_bytes_max=_fit(settings.log_bytes_max, LOG_BYTES_MAX_DEFAULT, memory, LOG_DIVISOR),
            joins=settings.joins,
            election_ticks=core_settings.election_ticks,
            is_spare=settings.is_spare,
            replace_seconds=settings.replace_seconds,
            memory=GroupMemory(memory.read if settings.gid else None, reactor.seconds),
            disk_space=DiskSpace(partial(read_disk_space, directory.path, BtrfsQuota(directory.path))),
        )
    except StartRefused:
        directory.close()
        for disk in (log_disk, data_disk, read_disk):
            disk.close()
        raise


class UserTable:
    """A callable that returns the user table that a member has applied, for logins and calls.

    A starting member knows only the users in its last checkpoint, which can be old. Until it has caught up, a rejected
    login or call is not final.
    """

    def __init__(self, member: Member) -> None:
        self._member = member
        self._newest = Users()
        self._outdated = OutdatedUsers()
        self._current_in_term = 0

    def __call__(self) -> Users:
        machine: Any = self._member.machine
        found: Users = machine.users
        # While a snapshot is installed, the machine is empty.
        if found.version > self._newest.version:
            self._newest, self._outdated = found, OutdatedUsers(*msgspec.structs.astuple(found))
        return self._newest if self._is_current() else self._outdated

    def _is_current(self) -> bool:
        replica, machine = self._member.replica, self._member.machine
        if replica is None or replica.soft_state.leader == NOBODY:
            return False
        term = replica.soft_state.term
        if term != self._current_in_term and not replica.is_replacing_state and replica.status().up_to_date:
            # A group gets the table when it joins.
            has_table = not isinstance(machine, GroupMachine) or machine.configuration.num > 0
            self._current_in_term = term if has_table else 0
        return term == self._current_in_term


_FIRST_CONFIGURATION: Final = QueryConfiguration(0)
_FOREVER_SECONDS: Final = 1e9

_options_logger = Logger(__name__)


def warn_about_ineffective_options(settings: Settings, machine: ControllerMachine, waits: LongPolls) -> None:
    """Once the cluster exists, warn about each option whose value differs from the one it was created with."""

    def is_created() -> bool:
        answer = machine.query(_FIRST_CONFIGURATION)
        return isinstance(answer, ConfigurationAnswer) and answer.cluster != ""

    def compare(created: bool) -> None:
        if not created:
            return
        beginning = machine.query(_FIRST_CONFIGURATION).configuration
        facts = {
            "shards": (settings.shards, len(beginning.shards)),
            "value-bytes-max": (settings.value_bytes_max, beginning.value_bytes_max),
        }
        for option, (given, there) in facts.items():
            if given not in (None, there):
                _options_logger.warn(
                    "--{option} {given} has no effect: the cluster was created with {there}",
                    event="option_without_effect",
                    option=option,
                    given=given,
                    there=there,
                )

    waits.wait_until(is_created, _FOREVER_SECONDS).addCallback(compare)
