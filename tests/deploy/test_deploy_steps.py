"""Runs the parts of the manual's deployment steps that need no privileges. The deploy stage runs all of them."""

from __future__ import annotations

import subprocess
import sys
import sysconfig
from pathlib import Path

import pytest

from tests.deploy.manual_steps import SYSTEMD, THREE_MACHINES, steps
from tests.docs.page_runner import DOCS

pytestmark = [pytest.mark.process, pytest.mark.skipif(sys.platform != "linux", reason="the steps are for Linux")]
installations = pytest.mark.parametrize("block", [steps(SYSTEMD)[0], steps(THREE_MACHINES)[2]], ids=["host", "manual"])


@installations
def test_the_user_is_installed_without_an_existing_sysusers_directory(block: str, tmp_path: Path) -> None:
    [line] = [line for line in block.splitlines() if "sysusers.d" in line]
    script = line.replace("systemd-sysusers", "cat /etc/sysusers.d/*.conf").replace("/etc/", f"{tmp_path}/")
    assert "\nu twisted-kv " in subprocess.check_output(["bash", "-c", script], cwd=DOCS.parent, text=True)


@installations
def test_the_installation_writes_the_plugin_cache(block: str, tmp_path: Path) -> None:
    """The sandboxed services cannot write it, and would log that for every endpoint they parse."""
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", tmp_path], check=True)
    [packages] = tmp_path.glob("lib/*/site-packages")
    (packages / "dependencies.pth").write_text(sysconfig.get_path("purelib"))
    (plugins := packages / "twisted" / "plugins").mkdir(parents=True)
    (plugins / "installed_plugin.py").touch()
    _, *after_pip = [line for line in block.splitlines() if "/opt/twisted-kv" in line]
    script = "\n".join(after_pip).replace("/opt/twisted-kv", str(tmp_path))
    subprocess.run(["bash", "-ec", script], cwd=DOCS.parent, check=True)
    assert b"installed_plugin" in (plugins / "dropin.cache").read_bytes()
