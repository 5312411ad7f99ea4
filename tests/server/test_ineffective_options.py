"""A cluster keeps the options it was created with; a server with other ones logs a warning."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from twisted.internet.task import Clock
from twisted.logger import LogEvent, LogLevel, formatEvent, globalLogPublisher

from tests.support.scripted_network import ScriptedNetwork
from twisted_kv.replica.handlers.long_poll import LongPolls
from twisted_kv.server import factory
from twisted_kv.server.factory import make_controller, warn_about_ineffective_options
from twisted_kv.settings.server_settings import Settings, settings_from
from twisted_kv.state_machine.controller.config_controller import ControllerMachine
from twisted_kv.state_machine.controller_commands import CONTROLLER_COMMANDS, CreateCluster, QueryConfiguration
from twisted_kv.storage.disk_executor import DirectDisk


@pytest.fixture
def warned() -> Iterator[list[str]]:
    """Messages of warnings."""
    lines: list[str] = []

    def observe(event: LogEvent) -> None:
        if event["log_level"] is LogLevel.warn:
            lines.append(formatEvent(event))

    globalLogPublisher.addObserver(observe)
    yield lines
    globalLogPublisher.removeObserver(observe)


def given(path: Path, **options: str) -> Settings:
    named = {"data": str(path), "node": "1", "listen": "tcp:0:interface=127.0.0.1", "peer": ["1=tcp:a:1"]}
    return settings_from("controller", named | {name.replace("_", "-"): text for name, text in options.items()}, {})


@pytest.mark.parametrize(
    ("options", "lines"),
    [
        ({}, []),
        ({"shards": "16", "value_bytes_max": "1000"}, []),
        ({"shards": "17"}, ["--shards 17 has no effect: the cluster was created with 16"]),
        ({"value_bytes_max": "999"}, ["--value-bytes-max 999 has no effect: the cluster was created with 1000"]),
    ],
)
def test_options_without_effect_are_named(
    tmp_path: Path, warned: list[str], options: dict[str, str], lines: list[str]
) -> None:
    """Once; another controller with other options may have created the cluster."""
    machine, waits = ControllerMachine(), LongPolls(Clock())
    warn_about_ineffective_options(given(tmp_path, **options), machine, waits)
    waits.check()
    assert warned == []
    machine.apply(1, CONTROLLER_COMMANDS.encode(CreateCluster("C", 16, 1000)))
    waits.check()
    waits.check()
    assert warned == lines


def test_nothing_is_logged_if_the_server_stops_before(tmp_path: Path, warned: list[str]) -> None:
    clock = Clock()
    waits = LongPolls(clock)
    warn_about_ineffective_options(given(tmp_path, shards="17"), ControllerMachine(), waits)
    waits.close()
    assert warned == [] and clock.getDelayedCalls() == []


@pytest.mark.slow
@pytest.mark.parametrize("log_bytes_max", ["-1", "1"], ids=["in the log", "in a checkpoint"])
def test_a_restart_with_another_number_of_shards_is_logged(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, warned: list[str], log_bytes_max: str
) -> None:
    """Whether the creation is in the log or in a checkpoint. An option that is not given is not compared."""
    monkeypatch.setattr(factory, "choose_disks", lambda path, reactor, count: tuple(DirectDisk() for _ in range(count)))
    network: Any = ScriptedNetwork()
    for options, lines in (
        ({"shards": "16"}, []),
        ({}, []),
        ({"shards": "32"}, ["--shards 32 has no effect: the cluster was created with 16"]),
    ):
        clock, warned[:] = Clock(), []
        settings = given(tmp_path / "d", log_bytes_max=log_bytes_max, **options)
        member = make_controller(settings, clock, network, lambda failure: None)
        member.start()
        clock.pump([0.05] * 60)
        machine: Any = member.machine
        assert len(machine.query(QueryConfiguration(0)).configuration.shards) == 16
        assert warned == lines
        member.stop()
        clock.pump([0.05] * 10)
