"""Checks the history of configurations, both at the controllers and as administrators receive it.

- Numbers have no gaps. A change makes one configuration at most, and nothing else makes one.
- After a join or leave, shards are balanced with the fewest possible moves. A move moves only its shard.
- The configuration with a given number, and a group's first claim, are the same on all controllers and across restarts.
- A change reported as done was made once, and one reported as refused never. The newest configuration is never older
  than one that any administrator received before the query.

The expected number of shards per group is computed here, independently of state_machine/controller/rebalance.py.
"""

from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any

from twisted_kv.simulation.checkers.checkers import (
    CHANGED_ONCE,
    CONFIGURATIONS,
    FIRST_CLAIM,
    NEWEST_CONFIGURATION,
    ChangeId,
    ReportViolation,
)
from twisted_kv.state_machine.claims import LOST
from twisted_kv.state_machine.commands import Done
from twisted_kv.state_machine.configuration import Configuration, GroupEntry
from twisted_kv.state_machine.controller_commands import (
    CONTROLLER_COMMANDS,
    Abandon,
    AdminCommand,
    Change,
    ChangeHosts,
    Claim,
    ConfigurationAnswer,
    Configured,
    Exchange,
    Join,
    Leave,
    Move,
    QueryConfiguration,
    Readdress,
)


class ConfigurationChecker:
    """Checks each configuration that the controllers create, and the results that administrators receive.

    Args:
        report: called with the checker's name and the text of each violation.
        on_abandoned: called with the gid of each group that an administrator has abandoned.

    Attributes:
        newest_num_seen: the highest number that any administrator received.
    """

    def __init__(self, report: ReportViolation, on_abandoned: Callable[[int], None] = lambda gid: None) -> None:
        self.newest_num_seen = 0
        self._report = report
        self._on_abandoned = on_abandoned
        self._known: list[Configuration] = []
        self._latest = (0, 0)
        self._claims: dict[tuple[int, int], Any] = {}
        self._claim_results: dict[tuple[int, int], Any] = {}  # position in the log → identity
        self._answers: dict[ChangeId, int] = {}
        self._refused: dict[ChangeId, str] = {}

    # ── controllers ────────────────────────────────────────────────────────────────────────────────

    def on_applied(self, position: tuple[int, int], command: bytes, reply: Any, machine: Any, name: str) -> None:
        """Check a controller after a command."""
        answer = machine.query(QueryConfiguration(-1))
        if not answer.cluster:
            return
        value = CONTROLLER_COMMANDS.decode(command)
        if position > self._latest:
            self._latest = position
            self._on_first_applied(value, reply, answer.configuration, machine)
            if isinstance(value, Claim) and isinstance(reply, Done):
                self._claim_results[position] = self._claims.setdefault((value.gid, value.joined), reply.value)
        if isinstance(value, Claim) and isinstance(reply, Done):
            first = self._claim_results.get(position, reply.value)
            if first != reply.value:
                self._report(
                    FIRST_CLAIM,
                    f"group {value.gid} of {value.joined} belonged to {first}, now to {reply.value} ({name})",
                )
        self._check_configuration(answer, name)

    def check_history(self, machine: Any, name: str) -> None:
        """Check all configurations of a controller."""
        for num in range(len(self._known)):
            self._check_configuration(machine.query(QueryConfiguration(num)), name)

    def _check_configuration(self, answer: ConfigurationAnswer, name: str) -> None:
        configuration = answer.configuration
        if not self.is_known(configuration):
            self._report(CONFIGURATIONS, f"{name} has another configuration {configuration.num} than was made")

    def is_known(self, configuration: Configuration) -> bool:
        """Return whether the controllers have created exactly this configuration."""
        num = configuration.num
        return num < len(self._known) and self._known[num] == configuration

    def has_joined(self, gid: int, num: int) -> bool:
        """Return whether a gid is in any configuration up to this number."""
        return any(gid in each.groups for each in self._known if each.num <= num)

    def is_valid_view(self, view: Configuration) -> bool:
        """Return whether a group's view of a configuration matches the controllers'."""
        return view.num < len(self._known) and view == self._known[view.num]

    def _on_first_applied(self, value: Any, reply: Any, newest: Configuration, machine: Any) -> None:
        """Check a command when it is applied for the first time, on any controller."""
        if not self._known:
            self._known.append(newest)
        before = self._known[-1]
        made = newest.num - before.num
        if isinstance(value, AdminCommand):
            self._on_admin_command(value, reply, before, newest)
        elif isinstance(value, ChangeHosts) and value.change is not None and reply == Done(True):
            if error := find_error(value.change, before, newest):
                self._report(CONFIGURATIONS, f"{value.change}: {error}: {before.shards} became {newest.shards}")
        elif made:
            self._report(CONFIGURATIONS, f"{type(value).__name__} makes configuration {newest.num}")
        for num in range(len(self._known), newest.num + 1):
            self._known.append(machine.query(QueryConfiguration(num)).configuration)

    def _on_admin_command(self, value: AdminCommand, reply: Any, before: Configuration, newest: Configuration) -> None:
        ids, made = (value.session, value.sequence), newest.num != before.num
        if made and ids in self._refused:
            self._report(
                CHANGED_ONCE, f"{value.change} was reported to {self._refused[ids]} as refused, and then made {newest}"
            )
        if ids in self._answers:
            if made:
                self._report(CONFIGURATIONS, f"{value.change} was repeated and made configuration {newest.num}")
        elif isinstance(reply, Configured):
            if isinstance(value.change, Abandon):
                self._on_abandoned(value.change.gid)
            replaces_claim = self._replace_claims(value)
            own = ("", value.disclaimed, value.claimant)

            def is_claimed(member: GroupEntry) -> bool:
                return not value.claimant or self._claims.get((member.gid, member.joined), "") in own

            error = find_error(value.change, before, newest, replaces_claim, is_claimed)
            if error:
                self._report(
                    CONFIGURATIONS,
                    f"{value.change}: {error}: configuration {before.num} {before.shards} became "
                    f"{newest.num} {newest.shards}",
                )
        elif made:
            self._report(
                CONFIGURATIONS, f"{value.change} was answered with {reply} and made configuration {newest.num}"
            )
        if isinstance(reply, Configured):
            num = self._answers.setdefault(ids, reply.configuration.num)
            if num != reply.configuration.num:
                self._report(CONFIGURATIONS, f"{value.change} made configuration {num}, then {reply.configuration.num}")

    def _replace_claims(self, value: AdminCommand) -> bool:
        """Transfer a group's claims to the group that was recovered from it. Return whether there were any."""
        if isinstance(value.change, Abandon):
            own = (value.change.gid, value.change.joined)
            lost = [key for key, identity in self._claims.items() if identity == self._claims.get(own)]
            self._claims.update(dict.fromkeys([own, *lost], LOST))
        replaced = [key for key, identity in self._claims.items() if value.claimant and identity == value.disclaimed]
        self._claims.update(dict.fromkeys(replaced, value.claimant))
        return bool(replaced)

    # ── results of administrators ──────────────────────────────────────────────────────────────────

    def on_newest_received(self, newest_before: int, configuration: Configuration, name: str) -> None:
        """Check the result of a query for the newest configuration.

        Args:
            newest_before: value of ``newest_num_seen`` when the query was sent.
        """
        if configuration.num < newest_before:
            self._report(
                NEWEST_CONFIGURATION,
                f"{name} got configuration {configuration.num} after {newest_before} had been received",
            )
        self._on_received(configuration, name)

    def on_numbered_received(self, num: int, newest_before: int, configuration: Configuration, name: str) -> None:
        """Check the result of a query for a configuration by number.

        Args:
            num: the requested number, from 0. A number beyond the newest returns the newest configuration.
            newest_before: value of ``newest_num_seen`` when the query was sent.
        """
        if configuration.num != num and (configuration.num > num or num <= newest_before):
            self._report(CONFIGURATIONS, f"{name} asked for configuration {num} and got {configuration.num}")
        self._on_received(configuration, name)

    def on_change_done(self, ids: Collection[ChangeId], configuration: Configuration, name: str) -> None:
        """Check a change that was reported as done. ``ids`` identifies all its attempts."""
        answers = [self._answers[known] for known in ids if known in self._answers]
        if answers != [configuration.num]:
            self._report(
                CHANGED_ONCE, f"{name} got configuration {configuration.num} as the result; its change made {answers}"
            )
        self._on_received(configuration, name)

    def on_change_refused(self, ids: Collection[ChangeId], name: str) -> None:
        """Check a change that was reported as refused. ``ids`` identifies all its attempts."""
        self._refused.update(dict.fromkeys(ids, name))
        made = [self._answers[known] for known in ids if known in self._answers]
        if made:
            self._report(CHANGED_ONCE, f"{name} got a refusal for a change that made {made}")

    def _on_received(self, configuration: Configuration, name: str) -> None:
        self.newest_num_seen = max(self.newest_num_seen, configuration.num)
        if not self.is_known(configuration):
            self._report(CONFIGURATIONS, f"{name} got another configuration {configuration.num} than was made")


def find_error(
    change: Change,
    before: Configuration,
    after: Configuration,
    replaces_claim: bool = False,
    is_claimed: Callable[[GroupEntry], bool] = lambda member: True,
) -> str:
    """Return what is wrong with the configuration that a change produced, or "" if it is correct.

    Args:
        after: the resulting configuration, which is ``before`` if nothing changed.
        replaces_claim: whether a recovered group takes over the claim, which also needs a new configuration.
        is_claimed: returns whether a member's claim belongs to the group that is being readdressed.
    """
    made = after.num - before.num
    gids = set(before.groups)
    owners = before.shards
    match change:
        case Join(groups=groups):
            gids |= {gid for gid, _ in groups}
        case Leave(gids=leaving):
            gids -= set(leaving)
        case Abandon(gid=gid) if made:
            gids -= {gid}
        case Move(shard=shard, gid=gid):
            owners = (*owners[:shard], gid, *owners[shard + 1 :])
        case Exchange(first=first, second=second):
            other = {first: second, second: first}
            owners = tuple([owners[other.get(shard, shard)] for shard in range(len(owners))])
        case Readdress(gid=gid, endpoints=endpoints):
            known = [member for member in before.members + before.former[::-1] if member.gid == gid]
            own = [member.endpoints for member in known if is_claimed(member)][:1]
            if made != (replaces_claim or own not in ([], [endpoints])):
                return f"{made} configurations for one change of endpoints"
    if gids != set(after.groups):
        return f"there are groups {sorted(after.groups)}, not {sorted(gids)}"
    regrouped = gids != set(before.groups)
    if not isinstance(change, Readdress) and made != (regrouped or owners != before.shards):
        return f"{made} configurations for {'one' if regrouped or owners != before.shards else 'no'} change"
    if not regrouped:
        return "" if after.shards == owners else "shards moved other than the requested one"
    shares = shards_per_group(before.shards, gids)
    if {gid: after.shards.count(gid) for gid in gids} != shares:
        return f"the numbers of shards are not {shares}"
    kept = sum(old == new for old, new in zip(before.shards, after.shards, strict=True))
    kept_most = sum(min(before.shards.count(gid), share) for gid, share in shares.items())
    return "more shards moved than necessary" if gids and kept < kept_most else ""


def shards_per_group(shards: Sequence[int], gids: Collection[int]) -> Mapping[int, int]:
    """Return the number of shards that each group must have, by gid.

    The numbers differ by at most one. The larger numbers go to the groups that already have the most shards, and then
    to the lowest gids, so that the fewest shards move and all controllers agree.

    >>> shards_per_group((1, 1, 2, 2, 3), {1, 2})
    {1: 3, 2: 2}
    """
    order = sorted(gids, key=lambda gid: (-shards.count(gid), gid))
    return {gid: (len(shards) + len(order) - 1 - place) // len(order) for place, gid in enumerate(order)}
