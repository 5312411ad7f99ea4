"""Servers in the process of another program, such as the .tac file of the manual."""

import json
import re
import subprocess
import sys
from pathlib import Path

import pytest

from twisted_kv.blocking import Clerk
from twisted_kv.operations.admin.local_cluster import free_ports

PAGE = Path(__file__).parents[2] / "docs" / "other-clients" / "perspective-broker.md"
PROGRAM = Path(__file__).with_name("embedding_program.py")
WITH_PLUGIN = """
import gc, json, pathlib, pkgutil
from twisted.internet import default

def install(install=default.install):
    install()
    from twisted.internet import reactor
    loop = lambda: [type(reactor.callLater.__self__).__name__, gc.get_freeze_count() > 10_000]
    reactor.callWhenRunning(lambda: pathlib.Path("result").write_text(json.dumps(loop())))
    reactor.callWhenRunning(reactor.stop)

default.install = install
pkgutil.resolve_name("{runner}")()
"""
EARLIER_TIMER = """
import time
from twisted.internet import reactor

reactor.callLater(0.1, lambda: print("hours off:", round((reactor.seconds() - time.time()) / 3600)))
reactor.callLater(120, reactor.stop)
"""


@pytest.mark.process
def test_a_program_that_embeds_a_server_keeps_its_timers_and_its_clock(tmp_path):
    [port], [example] = (
        free_ports(1),
        re.findall(r"^# store.tac\n(.*?)^```", PAGE.read_text(), re.DOTALL | re.MULTILINE),
    )
    (tmp_path / "store.tac").write_text(EARLIER_TIMER + example.replace("7000", str(port)))
    command = [Path(sys.executable).with_name("twistd"), "-ny", "store.tac"]
    with subprocess.Popen(command, cwd=tmp_path, stdout=subprocess.PIPE, text=True) as process:
        try:
            with Clerk(f"tcp:127.0.0.1:{port}", timeout=120) as clerk:
                assert clerk.increment("runs") == 1
            missing = {"my own work", "hours off: 0"}
            for line in process.stdout:
                if not (missing := {text for text in missing if text not in line}):
                    break
            assert not missing
        finally:
            process.terminate()
            process.communicate()
    assert process.returncode in (0, -15)


def output_of(directory, *arguments):
    ended = subprocess.run([sys.executable, *arguments], cwd=directory, capture_output=True, text=True, timeout=180)
    assert ended.returncode == 0, ended.stdout + ended.stderr
    return json.loads((directory / "result").read_text())


@pytest.mark.process
@pytest.mark.long
@pytest.mark.pure
@pytest.mark.parametrize("step_seconds", [-3600, 3600])
def test_embedded_servers_change_no_reactor_and_elect_in_time_after_a_step_of_the_clock(tmp_path, step_seconds):
    result = output_of(tmp_path, PROGRAM, str(step_seconds), *map(str, free_ports(3)))
    assert result == {"replaced": [], "seconds_passed_in_step": 0, "has_new_leader": True, "frozen": False}


@pytest.mark.process
@pytest.mark.parametrize("runner", ["twisted.scripts.twistd:run", "twisted.application.twist._twist:Twist.main"])
def test_the_plugin_installs_the_faster_loop_and_freezes_the_objects(tmp_path, runner):
    options = ["-n"] if "twistd" in runner else []
    node = ["kv-node", "--data", "kv", "--listen", "tcp:0:interface=127.0.0.1"]
    assert output_of(tmp_path, "-c", WITH_PLUGIN.format(runner=runner), *options, *node) == ["ServerLoop", True]
