"""The .tac file of the manual."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

from twisted_kv.admin.local_cluster import free_ports
from twisted_kv.blocking import Clerk

PAGE = Path(__file__).parents[2] / "docs" / "other-clients" / "perspective-broker.md"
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
