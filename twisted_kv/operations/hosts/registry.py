"""Handles requests from hosts and administrators on the controller leader, and applies them to the host table.

Each request starts with a linearizable read. Successive responses to a host therefore never go back in time, and a host
is never refused by a controller that has not yet applied its row.
"""

import hmac
from collections.abc import Callable, Coroutine, Mapping
from functools import partial
from typing import Any, Final

from msgspec import UNSET
from msgspec.structs import replace
from twisted.internet.defer import Deferred, DeferredLock, ensureDeferred

from twisted_kv.common.codec import Codec
from twisted_kv.common.constants import CONFIGURATION_POLL_SECONDS
from twisted_kv.errors import BadRequest, NotAuthorized
from twisted_kv.interfaces import Handler
from twisted_kv.operations.hosts.backup_schedule import BackupSchedule
from twisted_kv.operations.hosts.group_count import plan_groups, summarize_groups
from twisted_kv.operations.hosts.messages import (
    HOST_REPORTS,
    MAINTENANCE_SECONDS_MAX,
    NO_HOSTS,
    SILENT_SECONDS,
    Assignment,
    Overview,
    ReportAnswer,
    StepSummary,
    SupervisorReport,
    TimedReport,
    TokenSummary,
    as_answer,
    check_backups,
    check_groups,
    check_settings,
    hash_of,
    is_named,
    token_id,
)
from twisted_kv.operations.hosts.observer import ClusterObserver
from twisted_kv.operations.hosts.overview import summarize_host
from twisted_kv.operations.placement import rules
from twisted_kv.operations.placement.layout import Action
from twisted_kv.operations.placement.occupancy import Occupancy
from twisted_kv.operations.placement.survival import failures_survived, find_stop_obstacle, limited_by_links
from twisted_kv.replica.handlers.base import NOT_READY_SECONDS, Handlers, unchanged
from twisted_kv.replica.member import Member
from twisted_kv.state_machine.commands import Done, ErrorOutcome
from twisted_kv.state_machine.configuration import newest_member
from twisted_kv.state_machine.controller.config_controller import ControllerMachine
from twisted_kv.state_machine.controller_commands import (
    CONTROLLER_COMMANDS,
    ChangeHosts,
    ConfigurationAnswer,
    QueryConfiguration,
)
from twisted_kv.state_machine.hosts import BackupSettings, HostEvent, HostRow, HostsChange, HostsHeader
from twisted_kv.state_machine.members import CONTROLLERS
from twisted_kv.transport.protocol import ADM_HOSTS, HOST_REPORT, HOSTS_REQUESTS, Busy, HostsRequest

GATEWAYS_MAX: Final = 10
FURTHER_NEIGHBOURS: Final = 8
"""A host probes the hosts with which it shares a group, and this many others.

In a small cluster, that is every link.
"""
TOKENS_MAX: Final = 100
EXPIRED_KEPT_SECONDS: Final = 7 * 86400
"""An expired token stays in the table this long, so that the error can say that it has expired."""
NEW_TOKEN: Final = "make a new one with twisted-kv host token"
CLONE_ADVICE: Final = (
    "If this machine is a clone of that one, empty its directory and start it with --join; otherwise correct --address"
)


class HostRegistry(Handlers):
    """The handlers of HOST_REPORT and ADM_HOSTS.

    Args:
        wall: returns the seconds since 1970, for tokens and the history.

    Attributes:
        errors: why each step's last attempt failed, by the step's text. The arranger fills it.
        deciding: a lock, held while a step is derived and executed, and while a maintenance request is decided and
            stored. Otherwise a step derived before the maintenance began could be executed after it.
    """

    def __init__(
        self,
        member: Member,
        machine: ControllerMachine,
        observer: ClusterObserver,
        backups: BackupSchedule,
        wall: Callable[[], float],
    ) -> None:
        super().__init__(member.context)
        self._member = member
        self._machine = machine
        self._observer = observer
        self._backups = backups
        self._wall = wall
        self.errors: dict[str, str] = {}
        self.deciding = DeferredLock()
        # When a host first claimed another host's ID or address, by its (ID, endpoint).
        self._claims: dict[tuple[str, str], float] = {}
        self._peers: tuple[object, dict[int, dict[int, str]]] = (None, {})

    @property
    def handlers(self) -> Mapping[str, Handler]:
        """The request handlers, by verb."""
        return {
            HOST_REPORT: self._handler(HOST_REPORT, partial(self._handle, HOST_REPORTS, self._on_report)),
            ADM_HOSTS: self._handler(ADM_HOSTS, partial(self._handle, HOSTS_REQUESTS, self._on_request)),
        }

    async def confirm(self) -> Any:
        """Return None once a majority has confirmed that this controller leads, or else an error response."""
        answer = await self._read(QueryConfiguration(0), unchanged)
        if not isinstance(answer, ConfigurationAnswer):
            return answer
        self._observer.note_leadership()
        return None if answer.cluster else self._try_again()

    async def commit(self, command: ChangeHosts) -> Any:
        """Commit a change. Return None on success, or else an error response."""
        answer = await self._submit(CONTROLLER_COMMANDS.encode(command), unchanged)
        return None if answer == Done(True) else self._try_again() if answer == Done(False) else answer

    def command(self, change: HostsChange, text: str, caller: str | None = None) -> ChangeHosts:
        """Return the command for a change to the current table. A non-empty ``text`` is added to the history."""
        event = HostEvent(self._wall(), text) if text else None
        if change.dropped:
            rows = [row for row in self._machine.hosts.hosts.values() if row.id in change.dropped]
            owners = [owner for row in rows for owner in row.certificate_owners]
            change = replace(change, header=change.header.with_dropped(owners, self._wall()))
        return ChangeHosts(change, self._machine.history[-1].num, None, event, caller)

    def _try_again(self, seconds: float = NOT_READY_SECONDS) -> Busy:
        return Busy(self._node, seconds, leads=True)

    def _handle(
        self, codec: Codec[Any], answer: Callable[[Any], Coroutine[Any, Any, Any]], body: bytes
    ) -> Deferred[Any]:
        request = codec.decode(body)

        async def handle() -> Any:
            try:
                return await self.confirm() or await answer(request)
            except (BadRequest, NotAuthorized) as error:
                return ErrorOutcome(type(error).__name__, error.text)

        return self._wrong_cluster(request.cluster) or ensureDeferred(handle())

    # ── hosts ──────────────────────────────────────────────────────────────────────────────────────

    async def _on_report(self, report: TimedReport) -> Any:
        table = self._machine.hosts
        row = table.hosts.get(report.id)
        self._authenticate(report, row)
        predecessor = self._find_predecessor(report, row)
        if predecessor is not None and not self._is_silent(predecessor, report):
            return self._try_again(1.0)
        change, text = self._change_for(report, row, predecessor)
        # A host that has just joined is not silent. For a host that is moving, only its next report is recorded,
        # because if the change had to be retried, this report would suggest that a host with its ID is still running.
        if row is None or predecessor is None:
            self._observer.add_report(report)
        if change is not None and (refusal := await self.commit(self.command(change, text))):
            return refusal

        def has_news() -> bool:
            present, users = self._machine.hosts.hosts.get(report.id), self._machine.users.version
            if report.users not in (None, users) or report.revoked_count not in (
                None,
                len(self._machine.hosts.revoked),
            ):
                return True
            return present is None or present.version != report.version

        if report.waits:
            await self._member.long_polls.wait_until(has_news, CONFIGURATION_POLL_SECONDS)
        row, users = self._machine.hosts.hosts.get(report.id), self._machine.users
        if row is None:
            return self._try_again()
        return as_answer(ReportAnswer(self._assignment(row), None if report.users in (None, users.version) else users))

    def _authenticate(self, report: SupervisorReport, row: HostRow | None) -> None:
        table = self._machine.hosts
        if row is not None:
            if not hmac.compare_digest(row.secret_hash, hash_of(report.secret)):
                raise NotAuthorized("the secret of this host is wrong: empty its directory, and start it with --join")
        elif not report.token:
            if report.initial_settings is None or table.hosts:
                raise NotAuthorized("the cluster does not know this host: start it with --join and a token")
        elif (ends_at := dict(table.header.tokens).get(hash_of(report.token))) is None:
            raise NotAuthorized(
                f"the cluster does not know this token, which is wrong or has long expired: {NEW_TOKEN}. "
                "A token that was revoked is unknown, too"
            )
        elif ends_at <= self._wall():
            raise NotAuthorized(
                f"the token has expired {max(1, (self._wall() - ends_at) // 60):.0f} min ago: {NEW_TOKEN}"
            )

    def _find_predecessor(self, report: SupervisorReport, row: HostRow | None) -> HostRow | None:
        """Return the existing host record that the reporting host would replace, or None.

        ``row`` is the record with the host's ID, if any, and is returned if the host's address has changed. For an
        unknown ID, return the record of another host at the same address, preferring one that has not been removed.
        """
        if row is not None:
            return None if row.address == report.address else row
        rows = [each for each in self._machine.hosts.hosts.values() if each.address == report.address]
        return min(rows, key=lambda each: each.state == "removed", default=None)

    def _is_silent(self, predecessor: HostRow, report: SupervisorReport) -> bool:
        """Return whether the host ``predecessor`` has stopped, or False if that is not known yet.

        Raises:
            BadRequest: it still runs.
        """
        now, heard_at = self._member.parts.clock.seconds(), self._observer.heard_at(predecessor.id)
        self._claims = {claim: since for claim, since in self._claims.items() if now - since < 2 * SILENT_SECONDS}
        if predecessor.state == "removed" or now - heard_at >= SILENT_SECONDS:
            return True
        # The last report of a host that has stopped can still be on its way.
        claimed_at = self._claims.setdefault((report.id, report.address.endpoint()), now)
        if self._observer.reported_at(predecessor.id) > claimed_at + 1:
            shared = "id" if predecessor.id == report.id else "address"
            raise BadRequest(f"a host with the same {shared} runs at {predecessor.address.name}. {CLONE_ADVICE}")
        return False

    def _change_for(
        self, report: SupervisorReport, row: HostRow | None, predecessor: HostRow | None
    ) -> tuple[HostsChange | None, str]:
        """Return the host table change that a report causes (None if there is none), and its text for the history."""
        header, name, dropped = self._machine.hosts.header, report.address.name, tuple[str, ...]()
        if row is not None:
            if report.version < row.version and predecessor is None:  # the host has not seen its row yet
                return None, ""
            text = f"{row.address.name} has moved to {name}" if predecessor else ""
            before = row
        else:
            text, before = f"{name} has joined", HostRow(report.id, hash_of(report.secret), report.address)
            if report.initial_settings is not None and not self._machine.hosts.hosts:
                header = replace(header, settings=report.initial_settings)
            if predecessor is not None:
                dropped = (predecessor.id,)
            if predecessor is not None and predecessor.state != "removed":
                # The leaders of the groups find the empty directories at the old addresses, and fill them.
                servers = tuple([replace(server, stage="runs") for server in predecessor.needed_servers])
                text = f"{name} has returned with an empty directory"
                before = replace(predecessor, id=before.id, secret_hash=before.secret_hash, servers=servers, version=0)
        after = self._with_reported_servers(replace(before, address=report.address), report, dropped)
        after = replace(after, zone=report.zone, places=report.places)
        return (None if after == row else HostsChange(header, (after,), dropped)), text

    def _with_reported_servers(self, row: HostRow, report: SupervisorReport, dropped: tuple[str, ...]) -> HostRow:
        """Return a host's row, without the servers that the host has deleted, and with any that it has adopted."""
        reported = {(each.gid, each.node): each for each in report.servers}
        is_current = report.version >= row.version
        kept = [each for each in row.servers if each.stage != "deletes" or each.id in reported or not is_current]
        row = replace(row, servers=tuple(kept))
        # A removed host gets no server, because with a controller it would get the CA key.
        may_add = is_current and row.state != "removed"
        if unknown := may_add and reported.keys() - {server.id for server in row.servers}:
            others = [each for each in self._machine.hosts.hosts.values() if each.id not in dropped]
            for id in sorted(unknown - {server.id for other in others for server in other.servers}):
                row = row.with_server(*id, reported[id].consensus)
        return row

    def _assignment(self, row: HostRow) -> Assignment:
        table = self._machine.hosts
        # Each host asks every two seconds, so the addresses of all servers are collected only once in a while.
        moment = table.header.version, self._member.parts.clock.seconds() // CONFIGURATION_POLL_SECONDS
        if self._peers[0] != moment:
            self._peers = moment, self._observer.peers()
        gids = {CONTROLLERS, *[server.gid for server in row.needed_servers]}
        peers = {gid: self._peers[1].get(gid, {}) for gid in sorted(gids)}
        identities = {server.gid: self._identity_of(server.gid) for server in row.servers if server.stage == "deletes"}
        known = self._gateways(), table.revoked, self._neighbours(row), identities
        return Assignment(self._observer.cluster, row, peers, *known, bool(table.header.settings.groups))

    def _identity_of(self, gid: int) -> str:
        """Return the current identity of a group; "" if it is unknown."""
        if gid == CONTROLLERS:
            return "" if self._member.replica is None else self._member.replica.members.identity
        member = newest_member(self._machine.history[-1], gid)
        return "" if member is None else str(self._machine.query(QueryConfiguration(member.joined, gid)).claimed_by)

    def _neighbours(self, row: HostRow) -> dict[str, str]:
        others = [each for each in self._machine.hosts.hosts.values() if each.state != "removed" and each.id != row.id]
        others.sort(key=lambda each: each.id < row.id)  # the hosts with higher IDs come first, as in a ring
        gids = {server.gid for server in row.servers}
        sharing = [each for each in others if any(server.gid in gids for server in each.servers)]
        return {each.id: each.address.endpoint() for each in (*sharing, *others[:FURTHER_NEIGHBOURS])}

    def _gateways(self) -> tuple[str, ...]:
        rows = [row for row in self._machine.hosts.hosts.values() if row.state != "removed"]
        rows.sort(key=lambda row: all(server.gid != CONTROLLERS for server in row.needed_servers))
        return tuple([row.address.endpoint() for row in rows[:GATEWAYS_MAX]])

    # ── administrators ─────────────────────────────────────────────────────────────────────────────

    async def _on_request(self, request: HostsRequest) -> Any:
        if request.action == "list" and request.groups is None:
            return as_answer(self.overview())
        if not self._machine.hosts.hosts:
            raise BadRequest(NO_HOSTS)
        check_groups(request.groups, len(self._machine.history[-1].shards))
        if request.action == "list" and request.groups is not None:
            return as_answer(replace(self.overview(), groups_plan=plan_groups(self._observer.layout(), request.groups)))
        if request.maintenance_seconds:
            async with self.deciding:
                await self._observer.observe()  # another host may have stopped since the last round
                refusal = await self._make_change(request)
        else:
            refusal = await self._make_change(request)
        return refusal or as_answer(self.overview())

    async def _make_change(self, request: HostsRequest) -> Any:
        change, text = self._change_on_request(request)
        if request.action == "set" and request.backup_target:
            target = check_backups(BackupSettings(request.backup_target)).target
            if (error := self._backups.try_target(target, self._observer.cluster)) is None:
                return self._try_again()
            if error:
                raise BadRequest(f"the host that leads cannot keep backups there: {error}; nothing was changed")
        return change and await self.commit(self.command(change, text, request.caller))

    def _change_on_request(self, request: HostsRequest) -> tuple[HostsChange | None, str]:
        header, now = self._machine.hosts.header, self._wall()
        if request.action == "token":
            tokens = {hash: ends_at for hash, ends_at in header.tokens if ends_at > now - EXPIRED_KEPT_SECONDS}
            if request.token_hash in tokens:
                return None, ""
            latest = sorted(tokens.items(), key=lambda token: token[1])[-(TOKENS_MAX - 1) :]
            change = HostsChange(replace(header, tokens=(*latest, (request.token_hash, now + request.token_seconds))))
            return change, f"make a token for {request.token_seconds:.0f} s"
        if request.action == "revoke":
            kept = tuple([token for token in header.tokens if not token[0].startswith(request.token_hash)])
            text = f"revoke the token {request.token_hash}" if request.token_hash else "revoke all tokens"
            return (None if kept == header.tokens else HostsChange(replace(header, tokens=kept))), text
        if request.action == "set":
            return self._change_settings(request)
        if request.action == "maintain":
            return self._change_maintenance(self._find_host(request.host), request.maintenance_seconds)
        rows = {row.id: row for row in map(self._find_host, request.host.split() or [""])}.values()
        is_kept = request.action == "keep"
        for row in rows:
            if is_kept and row.state == "removed":
                advice = "empty its directory, and start it with --join"
                raise BadRequest(f"{row.address.name} was removed already: {advice}; nothing was changed")
        changed = [row for row in rows if row.state == ("leaving" if is_kept else "active")]
        if not changed:
            return None, ""
        named = ", ".join([row.address.name for row in changed])
        if is_kept:
            return HostsChange(header, tuple([replace(row, state="active") for row in changed])), f"keep {named}"
        if obstacle := rules.find_obstacle(self._observer.layout(), {row.id for row in changed}):
            raise BadRequest(f"{named} cannot be removed: {obstacle}; nothing was changed")
        return HostsChange(header, tuple([replace(row, state="leaving") for row in changed])), f"let {named} leave"

    def _change_settings(self, request: HostsRequest) -> tuple[HostsChange | None, str]:
        table, names = self._machine.hosts, ("replicas", "replace_seconds", "balance_seconds", "leader_zone")
        given = {name: getattr(request, name) for name in names if getattr(request, name) is not None}
        settings = check_settings(replace(table.header.settings, **given))
        settings = replace(settings, leader_zone=settings.leader_zone or UNSET)
        zones = sorted({row.zone for row in table.hosts.values() if row.state != "removed"} - {""})
        if request.leader_zone and request.leader_zone not in zones:
            known = f"the zones are {', '.join(zones)}" if zones else "start the hosts with --zone"
            raise BadRequest(f"no host is in the zone {request.leader_zone!r}: {known}")
        rows = {row.id: replace(row, no_leaders=UNSET) for row in map(self._find_host, request.allow_leaders.split())}
        rows |= {row.id: replace(row, no_leaders=True) for row in map(self._find_host, request.no_leaders.split())}
        changed = tuple([row for row in rows.values() if row != table.hosts[row.id]])
        given |= {f"no_leaders of {row.address.name}": bool(row.no_leaders) for row in changed}
        header = self._with_backups(replace(table.header, settings=settings), request.backup_fields)
        if request.groups is not None:
            header, given = header.with_groups(request.groups), given | {"groups": request.groups}
        given |= {f"{name} of backups": value for name, value in request.backup_fields.items()}
        text = "set " + ", ".join([f"{name} to {'none' if value == '' else value}" for name, value in given.items()])
        return (None if header == table.header and not changed else HostsChange(header, changed)), text

    def _with_backups(self, header: HostsHeader, given: Mapping[str, Any]) -> HostsHeader:
        before = header.backups or BackupSettings("")
        if not given or given.get("target") == "":
            return replace(header, backups=UNSET, last_backup=UNSET) if given else header
        if not (before.target or "target" in given):
            raise BadRequest("the cluster takes no regular backups yet: name their place with --backup-to")
        after = check_backups(replace(before, **given))
        if after.target == before.target:
            return replace(header, backups=after)
        return replace(header, backups=replace(after, since=self._wall()), last_backup=UNSET)

    def _change_maintenance(self, row: HostRow, seconds: float) -> tuple[HostsChange | None, str]:
        """Return the table change that starts a host's maintenance, or ends it if ``seconds`` is 0, and its text.

        If the host may not stop now, there is no change, and the overview shows the reason.
        """
        layout, name = self._observer.layout(), row.address.name
        if not 0 <= seconds <= MAINTENANCE_SECONDS_MAX:
            raise BadRequest(f"a maintenance can last at most {MAINTENANCE_SECONDS_MAX} s")
        if not seconds:
            change = HostsChange(layout.header, (replace(row, maintenance_ends_at=UNSET),))
            return (change if row.maintenance_ends_at else None), f"end the maintenance of {name}"
        if row.state != "active":
            raise BadRequest(f"{name} is {row.state}, so it needs no maintenance: host remove says when it may stop")
        host = next(each for each in layout.hosts if each.row is row)
        # A running maintenance can always be extended, since the host may already be stopped.
        if not host.maintenance_seconds and find_stop_obstacle(Occupancy(layout), host):
            return None, ""
        change = HostsChange(layout.header, (replace(row, maintenance_ends_at=self._wall() + seconds),))
        return change, f"begin the maintenance of {name}, for at most {seconds:.0f} s"

    def _find_host(self, name: str) -> HostRow:
        rows = self._machine.hosts.hosts.values()
        named = [row for row in rows if is_named(name, row.id, row.address.name, row.address.endpoint())]
        present = [row for row in named if row.state != "removed"]
        if len(present) > 1:  # a host has moved to the address of a dead one
            hosts = [host for host in self._observer.layout().hosts if host.row in present]
            ids = ", ".join([f"{host.row.id} ({'answers' if host.answers else 'silent'})" for host in hosts])
            raise BadRequest(f"several hosts have the address {name}, so name one by its id: {ids}")
        if named:
            return (present or named)[0]
        names = sorted([row.address.name for row in rows if row.state != "removed"])
        known = ", ".join(names[:GATEWAYS_MAX]) + (", …" if len(names) > GATEWAYS_MAX else "")
        raise BadRequest(f"there is no host {name!r}; the hosts are {known}")

    def overview(self) -> Overview:
        """Return the hosts and the steps, as this controller sees them."""
        observer, table, now = self._observer, self._machine.hosts, self._member.parts.clock.seconds()
        layout = observer.layout()
        occupancy = Occupancy(layout)
        hosts = [
            summarize_host(host, occupancy, observer.reports.get(host.row.id), now - observer.heard_at(host.row.id))
            for host in sorted(layout.hosts, key=lambda host: (len(host.name), host.name))
        ]
        found = rules.steps(layout) if hosts else ()
        steps = tuple([StepSummary(step.action, step.text, self.errors.get(step.text, "")) for step in found])
        if observer.is_majority_lost():
            steps = (replace(steps[0], action=Action.BLOCKED),)
        elif observer.awaits_reports():
            steps = (replace(steps[0], text="the controllers have a new leader, which waits for the hosts to report"),)
        history = tuple(table.events.values())
        tokens = tuple([TokenSummary(token_id(hash), at) for hash, at in table.header.tokens if at > self._wall()])
        links = [sorted([table.hosts[id].address.name for id in link]) for link in layout.broken_links]
        return Overview(
            observer.cluster,
            table.header.settings,
            tuple(hosts),
            steps,
            *failures_survived(occupancy),
            history,
            tokens,
            tuple(sorted([(one, other) for one, other in links])),
            limited_by_links(occupancy),
            self._machine.level,
            self._backups.status(table.header),
            summarize_groups(occupancy) if hosts else None,
        )
