"""The checker of configurations: the real controller violates nothing, and each violation is found."""

from itertools import product
from random import Random

import msgspec
import pytest

from tests.simulation.core_harness import observed_machine
from tests.support.row_helpers import load_rows
from twisted_kv.simulation.checkers.checkers import CHANGED_ONCE, CONFIGURATIONS, FIRST_CLAIM, NEWEST_CONFIGURATION
from twisted_kv.simulation.checkers.configurations import ConfigurationChecker, find_error, shards_per_group
from twisted_kv.simulation.checkers.invariants import InvariantChecker
from twisted_kv.state_machine.claims import Claims
from twisted_kv.state_machine.commands import RaiseLevel
from twisted_kv.state_machine.configuration import (
    Configuration,
    GroupEntry,
    empty_configuration,
    next_configuration,
    with_endpoints,
)
from twisted_kv.state_machine.controller import config_controller
from twisted_kv.state_machine.controller.config_controller import ControllerMachine
from twisted_kv.state_machine.controller.rebalance import rebalance
from twisted_kv.state_machine.controller_commands import (
    CONTROLLER_COMMANDS,
    AdminCommand,
    Claim,
    CreateCluster,
    Join,
    Leave,
    Move,
    OpenAdminSession,
    QueryConfiguration,
    Readdress,
)
from twisted_kv.state_machine.feature_level import FEATURE_LEVEL
from twisted_kv.state_machine.rows import Row

SHARDS = 7


class Controllers:
    """Three checked controllers, which all apply each command."""

    def __init__(self):
        self.checker = InvariantChecker()
        self.machines = [ControllerMachine() for _ in range(3)]
        self.checkered = [
            observed_machine(machine, self.checker, 0, f"ctl-{n}") for n, machine in enumerate(self.machines)
        ]
        self.index = 0
        self.sequence = 0
        self.apply(RaiseLevel(FEATURE_LEVEL, "test"))
        self.apply(CreateCluster("c", SHARDS, 1000))
        self.apply(OpenAdminSession(bytes(16)))

    def apply(self, command):
        self.index += 1
        replies = [watched.apply(self.index, CONTROLLER_COMMANDS.encode(command)) for watched in self.checkered]
        return replies[0]

    def change(self, change, sequence=None, **claim):
        if sequence is None:
            self.sequence += 1
        return self.apply(AdminCommand(1, sequence or self.sequence, 1, change, **claim))

    @property
    def found(self):
        return [violation.checker for violation in self.checker.violations]

    @property
    def chronicle(self):
        return self.checker.configurations


def groups(*gids):
    return tuple((gid, (f"sim:{gid}",)) for gid in gids)


def some_change(random):
    gids = [gid for gid in range(1, 6) if random.random() < 0.4] or [3]
    match int(random.random() * 4):
        case 0:
            return Join(groups(*gids))
        case 1:
            return Leave(tuple(gids))
        case 2:
            return Move(int(random.random() * SHARDS), gids[0])
        case _:
            return Readdress(gids[0], (f"sim:{int(random.random() * 3)}",))


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(20))
def test_the_real_controller_violates_nothing(seed):
    """Includes refused changes, changes without effect, and retries."""
    random, controllers, changes = Random(seed), Controllers(), []
    for _ in range(60):
        changes.append(some_change(random))
        controllers.change(changes[-1])
        if random.random() < 0.3:
            again = int(random.random() * len(changes))
            controllers.change(changes[again], again + 1)
        if random.random() < 0.3:
            controllers.apply(Claim(3, 1, f"identity {random.random()}"))
    for machine in controllers.machines:
        controllers.chronicle.check_history(machine, "it")
    assert controllers.checker.violations == []
    assert controllers.machines[0].status().configurations > 10


def test_a_restarted_controller_has_the_same_history():
    controllers = Controllers()
    controllers.change(Join(groups(1, 2)))
    rows = controllers.machines[0].take_changes().rows
    rows = [Row(*key, value) for key, value in rows.items()]
    booted = ControllerMachine()
    load_rows(booted, sorted(rows, key=lambda row: row.key))
    observed_machine(booted, controllers.checker, 0, "ctl-0").apply(
        2, CONTROLLER_COMMANDS.encode(OpenAdminSession(bytes(16)))
    )
    controllers.chronicle.check_history(booted, "ctl-0")
    assert controllers.checker.violations == []
    booted._history = [empty_configuration(3), *booted.history[1:]]
    controllers.chronicle.check_history(booted, "ctl-0")
    assert controllers.found == [CONFIGURATIONS]


def before(gids=(1, 2), owners=None):
    members = tuple(GroupEntry(gid, 1, (f"sim:{gid}",)) for gid in gids)
    return next_configuration(empty_configuration(SHARDS), members, owners or rebalance((0,) * SHARDS, gids))


def after(configuration, gids, owners):
    known = {member.gid: member for member in configuration.members}
    members = [known.get(gid, GroupEntry(gid, configuration.num + 1, (f"sim:{gid}",))) for gid in gids]
    return next_configuration(configuration, members, owners)


@pytest.mark.parametrize(
    ("change", "gids", "owners", "complaint"),
    [
        (Join(groups(3)), (1, 2, 3), (1, 1, 1, 3, 2, 2, 3), ""),
        (Join(groups(3)), (1, 2, 3), (1, 1, 3, 3, 2, 2, 3), "numbers of shards"),
        (Join(groups(3)), (1, 2, 3), (1, 1, 1, 1, 2, 2, 3), "numbers of shards"),
        (Join(groups(3)), (1, 2, 3), (1, 1, 2, 3, 1, 2, 3), "more shards moved"),
        (Join(groups(3)), (1, 2), (1, 1, 1, 1, 2, 2, 2), "there are groups"),
        (Leave((2,)), (1,), (1,) * SHARDS, ""),
        (Leave((1, 2)), (), (0,) * SHARDS, ""),
        (Leave((2,)), (1, 2), (1,) * SHARDS, "there are groups"),
        (Leave((7,)), (1, 2), (1, 1, 1, 1, 2, 2, 2), "for no change"),
        (Join(groups(1)), (1, 2), (1, 1, 1, 1, 2, 2, 2), "for no change"),
        (Move(0, 2), (1, 2), (2, 1, 1, 1, 2, 2, 2), ""),
        (Move(0, 2), (1, 2), (2, 1, 1, 1, 1, 2, 2), "other than"),
        (Move(0, 2), (1, 2), (1, 1, 1, 1, 2, 2, 2), "other than"),
        (Move(0, 1), (1, 2), (1, 1, 1, 1, 2, 2, 2), "for no change"),
    ],
)
def test_configurations_that_a_change_may_make(change, gids, owners, complaint):
    known = before()
    error = find_error(change, known, after(known, gids, owners))
    assert complaint in error and bool(complaint) == bool(error)


def test_the_number_of_configurations_of_a_change():
    """Several groups in one call make one configuration."""
    known = before()
    one = after(known, (1, 2, 3), (1, 1, 1, 3, 2, 2, 3))
    assert "2 configurations" in find_error(Join(groups(3)), known, msgspec.structs.replace(one, num=known.num + 2))
    assert "there are groups" in find_error(Join(groups(3)), known, known)
    assert "0 configurations" in find_error(Move(0, 2), known, known)
    assert "0 configurations" in find_error(Readdress(1, ("sim:9",)), known, known)
    moved = with_endpoints(known, known.members[0], ("sim:9",))
    assert find_error(Readdress(1, ("sim:9",)), known, moved) == ""
    assert "1 configurations" in find_error(Readdress(1, ("sim:1",)), known, moved)


@pytest.mark.slow
def test_the_numbers_of_shards_need_the_fewest_moves():
    """Compared with all balanced assignments of five shards to three groups."""
    spreads = [owners for owners in product((1, 2, 3), repeat=5) if sorted(map(owners.count, (1, 2, 3))) == [1, 2, 2]]
    for shards in product((0, 1, 2, 3, 4), repeat=5):
        shares = shards_per_group(shards, {1, 2, 3})
        kept_most = max(sum(map(int.__eq__, shards, owners, strict=False)) for owners in spreads)
        assert sum(min(shards.count(gid), share) for gid, share in shares.items()) == kept_most
        assert shares == {gid: rebalance(shards, (1, 2, 3)).count(gid) for gid in (1, 2, 3)}


def test_a_changed_history_is_detected():
    controllers = Controllers()
    controllers.change(Join(groups(1, 2)))
    history = controllers.machines[1]._history = [*controllers.machines[1].history]
    history[1] = msgspec.structs.replace(history[1], shards=(2,) * SHARDS)
    controllers.apply(OpenAdminSession(bytes([1] * 16)))
    assert controllers.found == [CONFIGURATIONS]


def test_a_change_that_is_executed_twice_is_detected(monkeypatch):
    controllers = Controllers()
    controllers.change(Join(groups(1, 2)))
    controllers.change(Move(0, 2))
    controllers.change(Move(0, 1))
    monkeypatch.setattr(config_controller.Sessions, "recall", lambda *_: None)
    monkeypatch.setattr(config_controller.Sessions, "record", lambda *_: None)
    controllers.change(Move(0, 2), 2)
    assert set(controllers.found) == {CONFIGURATIONS}
    assert "was repeated" in str(controllers.checker.violations[0])


def test_a_configuration_without_a_change_is_detected(monkeypatch):
    controllers = Controllers()
    claim = ControllerMachine._claim

    def claimed(self, command):
        self._append(msgspec.structs.replace(self._newest, num=self._newest.num + 1))
        return claim(self, command)

    monkeypatch.setattr(ControllerMachine, "_claim", claimed)
    controllers.apply(Claim(1, 1, "x"))
    assert "Claim makes configuration 1" in str(controllers.checker.violations[0])


def test_the_first_claim_is_final(monkeypatch):
    controllers = Controllers()
    controllers.change(Join(groups(1)))
    controllers.apply(Claim(1, 1, "first"))
    controllers.apply(Claim(1, 1, "second"))
    assert controllers.found == []
    monkeypatch.setattr(Claims, "claim", lambda self, gid, joined, identity: identity)
    controllers.apply(Claim(1, 1, "second"))
    assert set(controllers.found) == {FIRST_CLAIM}


def test_a_recovered_group_gets_the_claim():
    """In a configuration of its own. Other controllers apply the first claim later."""
    controllers = Controllers()
    controllers.change(Join(groups(1)))
    controllers.apply(Claim(1, 1, "first"))
    same = Readdress(1, groups(1)[0][1])
    made = controllers.change(same, disclaimed="first", claimant="recovered").configuration
    assert made.num == 2
    controllers.apply(Claim(1, 1, "first"))
    assert controllers.found == []


def test_results_of_administrators():
    controllers = Controllers()
    made = controllers.change(Join(groups(1, 2))).configuration
    chronicle, ids = controllers.chronicle, (1, 1)
    chronicle.on_change_done([ids], made, "a")
    assert chronicle.newest_num_seen == 1
    chronicle.on_newest_received(1, made, "a")
    chronicle.on_change_refused([(1, 2)], "a")
    assert controllers.found == []
    chronicle.on_newest_received(1, controllers.machines[0].query(QueryConfiguration(0)).configuration, "a")
    chronicle.on_change_done([(1, 9)], made, "a")
    chronicle.on_change_refused([ids], "a")
    controllers.change(Move(0, 2), 2)
    assert controllers.found == [NEWEST_CONFIGURATION, CHANGED_ONCE, CHANGED_ONCE, CHANGED_ONCE]
    chronicle.on_newest_received(0, Configuration(7), "a")
    assert controllers.found[-1] == CONFIGURATIONS


def test_queries_by_number():
    """Number 0 is the empty configuration; numbers beyond the newest return the newest."""
    controllers = Controllers()
    made = [empty_configuration(SHARDS, 1000)]
    made += [controllers.change(Join(groups(gid))).configuration for gid in (1, 2)]
    chronicle = controllers.chronicle
    for num in range(3):
        chronicle.on_numbered_received(num, 2, made[num], "a")
    chronicle.on_numbered_received(9, 2, made[2], "a")
    chronicle.on_numbered_received(2, 1, made[1], "a")  # the query was sent before anybody knew number 2
    assert controllers.found == []
    chronicle.on_numbered_received(0, 2, made[2], "a")
    chronicle.on_numbered_received(2, 2, made[1], "a")
    assert controllers.found == [CONFIGURATIONS, CONFIGURATIONS]


def test_a_controller_without_a_cluster_is_not_checked():
    found = []
    chronicle = ConfigurationChecker(lambda checker, text: found.append(checker))
    chronicle.on_applied(
        (1, 0), CONTROLLER_COMMANDS.encode(OpenAdminSession(bytes(16))), None, ControllerMachine(), "ctl-1"
    )
    assert found == []
