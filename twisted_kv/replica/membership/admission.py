"""Admits a data directory to a group: waits until a membership record lists the directory, and saves that record.

The server polls the peers that its options list. If all of them are also waiting, with the same list, the server with
the lowest node number founds the group. It writes the first record, which the other servers receive at their next
handshake. If the group already exists, its leader adds the directory, either to replace a lost one or at an
administrator's request, and sends it the record (replica/membership/member_changes).

The founder of a replica group first asks the controllers. If other servers are registered as the owners of its gid, the
empty directories are probably replacements for lost ones, and no group is founded.

A server that restarts with an empty directory also waits, because no record lists its new directory ID. It has
forgotten its votes and the entries that it acknowledged, so its vote could elect a leader that lacks a committed write.
"""

from contextlib import suppress
from typing import Final

from twisted.internet.defer import Deferred
from twisted.internet.task import deferLater
from twisted.logger import Logger

from twisted_kv.common.scheduling.tasks import RunningTasks
from twisted_kv.consensus.types import NodeID, Restored
from twisted_kv.errors import KVError, StartRefused
from twisted_kv.replica.member_parts import AskControllers, MemberParts
from twisted_kv.replica.membership.committed_report import READ_SECONDS
from twisted_kv.replica.membership.handshakes import Handshakes
from twisted_kv.replica.membership.member_record import MemberRecord
from twisted_kv.state_machine.controller_commands import CONFIGURATION_QUERIES, ConfigurationAnswer, QueryConfiguration
from twisted_kv.state_machine.members import PAIR, Members, Membership, formed_members
from twisted_kv.transport.peer_messages import Hello
from twisted_kv.transport.protocol import CTL_QUERY

_log: Final = Logger(__name__)
ASK_SECONDS: Final = 0.1
MEMBER_ASK_SECONDS: Final = 1.0
"""The longer polling interval for a peer that already belongs to a group."""
WAITING_SECONDS: Final = 3.0
"""The missing peers are logged after this long, and then at tenfold intervals."""


class NumberRemoved(StartRefused):
    """A server with an empty directory has the number of a member that was removed."""


class Admission:
    """The phase of a server whose directory has never been a member."""

    def __init__(self, parts: MemberParts, record: MemberRecord, handshakes: Handshakes) -> None:
        self._parts = parts
        self._record = record
        self._handshakes = handshakes
        self._peers = {node: endpoint for node, endpoint in record.listed.items() if node != parts.node}
        # A directory that has copied the data of a group can only join that one.
        self._founds_with = tuple(sorted(record.listed)) if record.membership is None and not parts.joins else ()
        self._waiting: dict[NodeID, str] = {}
        self._founder = ""
        self._asked_since_founder: set[NodeID] = set()
        self._problems: dict[NodeID, str] = {}
        self._begun_at = parts.clock.seconds()
        self._report_seconds = WAITING_SECONDS
        self._asking = RunningTasks()
        self._found: Deferred[Membership] = Deferred()
        self._has_ended = False
        self._may_found = parts.ask_controllers is None

    async def run(self, restored: Restored, applied: int) -> Restored:
        """Wait until this directory is a member, and return the log with which its core starts.

        Raises:
            StartRefused: its node number was removed from the group.
        """
        parts = self._parts
        if parts.joins:
            _log.info(
                "This server waits until it is added to its group with twisted-kv member add. On a host, the "
                "controllers add it. If it has only lost its disk, the leader adds it by itself, provided that the "
                "others are a majority",
                event="joining",
                **parts.log_fields,
            )
        for node, endpoint in self._peers.items():
            self._asking.start(self._keep_asking(node, endpoint))
        if parts.ask_controllers is not None and self._founds_with[:1] == (parts.node,):
            self._asking.start(self._wait_until_unclaimed(parts.ask_controllers))
        self._found_if_all_wait()
        membership = await self._found
        if restored.entries:
            core = parts.make_core(-parts.node, frozenset(membership.members.incarnations), restored, applied)
            restored = core.restored(max(applied, membership.start[0]))
        await self._record.begin_epoch(membership, restored)
        _log.info(
            "The group has formed: node {node}, copy: {copy}",
            event="group_formed",
            **parts.log_fields,
            copy=self._record.core_id < 0,
        )
        return restored

    def answer(self, hello: Hello) -> Hello:
        """Return the answer to a handshake."""
        # An initial record may come from a founder that was started twice. Any later one was committed by a majority.
        if hello.membership is not None and hello.membership.members.num:
            self._accept(hello.membership)
        if self._has_ended:
            return self._handshakes.own()
        if (hello.node,) == self._founds_with[:1] and hello.incarnation != self._founder:
            self._founder = hello.incarnation
            self._asked_since_founder.clear()
        return self._handshakes.own(founds_with=self._founds_with)

    def stop(self) -> None:
        """Stop asking."""
        self._has_ended = True
        self._asking.cancel()

    async def _keep_asking(self, node: NodeID, endpoint: str) -> None:
        await deferLater(self._parts.clock, 0)
        while not self._has_ended:
            self._asked_since_founder.add(node)
            answer = await self._handshakes.answer_of(endpoint)
            # Ignore the answer if this server has meanwhile told another founder that it is waiting, because it may be
            # a voter of that group. Comparing the founders before and after would not detect this, since a lost
            # founder's handshake can arrive late.
            if node in self._asked_since_founder:
                self._on_answer(node, endpoint, answer)
            if not self._has_ended:
                has_group = isinstance(answer, Hello) and answer.membership is not None
                await deferLater(self._parts.clock, MEMBER_ASK_SECONDS if has_group else ASK_SECONDS)

    async def _wait_until_unclaimed(self, ask_controllers: AskControllers) -> None:
        """Poll the controllers until no other group is known to own this gid, and then allow the group to be founded.

        The controllers need not be running: if they have never responded, the gid is assumed to be free.
        """
        parts, is_claimed = self._parts, False
        query = CONFIGURATION_QUERIES.encode(QueryConfiguration(-1, parts.gid))
        while True:
            was_claimed = is_claimed
            with suppress(KVError):
                answer = await ask_controllers(CTL_QUERY, query, READ_SECONDS)
                is_claimed = isinstance(answer, ConfigurationAnswer) and answer.claimed_by != ""
            if not is_claimed:
                break
            if not was_claimed:
                _log.warn(
                    "Group {gid} exists already, so this server does not found it again. It waits until the leader of "
                    "that group adds it. If the group has lost its majority, put the directories back, or recover it",
                    event="gid_claimed",
                    **parts.log_fields,
                )
            await deferLater(parts.clock, MEMBER_ASK_SECONDS)
        self._may_found = True
        self._found_if_all_wait()

    def _on_answer(self, node: NodeID, endpoint: str, answer: Hello | str) -> None:
        self._waiting.pop(node, None)
        self._problems.pop(node, None)
        if isinstance(answer, str):
            self._problems[node] = answer
        elif answer.node != node:
            self._problems[node] = f"{endpoint} is node {answer.node}"
        elif answer.membership is not None:
            self._problems[node] = self._describe_group(answer.membership)
            self._accept(answer.membership)
            self._check_number(answer.membership.members)
        elif answer.founds_with and answer.founds_with == self._founds_with:
            self._waiting[node] = answer.incarnation
            self._found_if_all_wait()
        else:
            listed = ", ".join(map(str, answer.founds_with))
            reason = "is not ready" if answer.phase != "waiting" else "is starting, or has --join in place of --peer"
            self._problems[node] = f"{endpoint} lists the nodes {listed}" if listed else f"{endpoint} {reason}"
        self._report_problems()

    def _describe_group(self, membership: Membership) -> str:
        node = self._parts.node
        lost = membership.members.find(node)
        if lost is None:
            return f"has a group without node {node}, which needs twisted-kv member add"
        address = f" at {lost.endpoint}; at another address it needs twisted-kv member replace" if lost.endpoint else ""
        return f"has a group with another directory of node {node}, whose leader has to find this one{address}"

    def _check_number(self, members: Members) -> None:
        node = self._parts.node
        if members.num and node <= members.last_node and members.find(node) is None and not self._has_ended:
            self._has_ended = True
            advice = f"start this server with an empty directory, --join and --node {members.last_node + 1}"
            self._found.errback(NumberRemoved(f"node {node} was removed from its group: {advice}"))

    def _found_if_all_wait(self) -> None:
        node = self._parts.node
        if self._may_found and (node,) == self._founds_with[:1] and len(self._waiting) == len(self._peers):
            identity = f"{self._parts.random.getrandbits(128):032x}"
            # Without endpoints: each member has its own, which may be the endpoints of proxies.
            voters = {**self._waiting, node: self._record.incarnation}
            replicas = PAIR if len(voters) == PAIR and self._parts.kind == "group" else 0
            self._accept(Membership(formed_members(voters, {}, identity, replicas)))

    def _accept(self, membership: Membership) -> None:
        is_same_group = self._record.members.identity in ("", membership.members.identity)
        if not self._has_ended and is_same_group and self._record.is_in(membership.members):
            self._has_ended = True
            self._found.callback(membership)

    def _report_problems(self) -> None:
        lasted = self._parts.clock.seconds() - self._begun_at
        if lasted >= self._report_seconds and self._problems and not self._has_ended:
            self._report_seconds = 10 * lasted
            _log.warn(
                "The group has not formed: it waits for {peers}",
                event="peers_missing",
                **self._parts.log_fields,
                peers="; ".join(f"node {node}: {why}" for node, why in sorted(self._problems.items())),
            )
