"""Documented limits, and how limits depend on each other."""

import subprocess
import sys
from pathlib import Path

from twisted_kv.common import constants
from twisted_kv.common.constants import (
    CALL_TIMEOUT_SECONDS,
    ELECTION_TICKS,
    KEY_BYTES_MAX,
    MIB,
    SESSION_RESULT_BYTES_MAX,
    SHARDS_DEFAULT,
    SHARDS_MAX,
    TICK_SECONDS,
    VALUE_BYTES_CEILING,
    VALUE_BYTES_DEFAULT,
)
from twisted_kv.state_machine.commands import GROUP_COMMANDS, Configure, Done, Operation, Write
from twisted_kv.state_machine.configuration import Configuration, GroupEntry, ShardOwner
from twisted_kv.state_machine.controller_commands import Join
from twisted_kv.transport.protocol import ADMINISTER, ANSWERS, AdminCommand, Outcomes


def test_documented_limits() -> None:
    assert KEY_BYTES_MAX == 4096
    assert (VALUE_BYTES_DEFAULT, VALUE_BYTES_CEILING) == (2 * MIB, 16 * MIB)
    assert CALL_TIMEOUT_SECONDS == 10
    assert SHARDS_DEFAULT == 128


def test_an_election_starts_within_a_second() -> None:
    """The longest random election timeout is below two minimum timeouts."""
    assert 2 * ELECTION_TICKS * TICK_SECONDS < 1


def test_the_largest_write_and_its_answer_can_be_encoded() -> None:
    """No other limit may be lower than one that a user can set."""
    largest = "v" * VALUE_BYTES_CEILING
    write = Write((Operation("h", "k" * KEY_BYTES_MAX, largest, 2**62, 2**62, 2**62),))
    assert GROUP_COMMANDS.decode(GROUP_COMMANDS.encode(write)) == write
    answer = Outcomes(1, (Done(largest),))
    assert ANSWERS.decode(ANSWERS.encode(answer)) == answer
    assert len(largest) <= SESSION_RESULT_BYTES_MAX


def test_the_largest_configuration_can_be_encoded() -> None:
    holders = (ShardOwner(2**62, 2**40, 2**40),) * SHARDS_MAX
    members = tuple(GroupEntry(gid, 2**40, ("tcp:host.example:7001",) * 5) for gid in range(1000))
    configuration = Configuration(2**40, (2**62,) * SHARDS_MAX, members, holders, holders, members)
    configure = Configure("c" * 32, configuration, True)
    assert GROUP_COMMANDS.decode(GROUP_COMMANDS.encode(configure)) == configure
    join = AdminCommand(1, 1, 1, Join(tuple((gid, ("tcp:host.example:7001",) * 5) for gid in range(1000))))
    assert ADMINISTER.decode(ADMINISTER.encode(join)) == join


def test_inconsistent_limits_fail_on_import() -> None:
    """The module ends with assertions."""
    source = Path(constants.__file__).read_text().replace("= 2 * MIB", "= 32 * MIB", 1)
    broken = subprocess.run([sys.executable, "-c", source], capture_output=True, text=True, check=False)
    assert broken.returncode == 1 and "AssertionError" in broken.stderr
