"""Runs the parts of the manual's deployment steps that need no privileges. The deploy stage runs all of them."""

import subprocess
import sys
import sysconfig
from pathlib import Path

import pytest

from tests.deploy.manual_steps import KUBERNETES, SYSTEMD, THREE_MACHINES, steps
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


FAKE_KUBECTL = """
sleep() { touch running; }
kubectl() {
    case $* in
    exec*) [ -e running ] || return 1 ;;&
    *"host init") mkdir cluster ;;
    *"host token" | *" cat "*) [ -e cluster ] && cat output ;;
    create*--dry-run=client*) cat ;;
    create*) [ ! -e secret ] && cat > secret ;;
    "replace --force -f -") cat > secret ;;
    esac
}
"""
"""The pod starts only while the steps wait. Its token and credentials are the contents of the file ``output``."""


def paste(block: str, directory: Path) -> None:
    """Continue after errors, like an interactive shell."""
    subprocess.run(["bash", "-c", FAKE_KUBECTL + block], cwd=directory, check=False)


def test_the_kubernetes_steps_wait_for_the_pod(tmp_path: Path) -> None:
    (tmp_path / "output").write_text("token\n")
    paste(steps(KUBERNETES)[0], tmp_path)
    assert (tmp_path / "secret").read_text() == "token\n"


@pytest.mark.parametrize("block", steps(KUBERNETES)[:2], ids=["token", "credentials"])
def test_a_secret_is_never_empty_and_can_be_replaced(block: str, tmp_path: Path) -> None:
    (tmp_path / "running").touch()
    (tmp_path / "cluster").mkdir()
    paste(block, tmp_path)
    assert not (tmp_path / "secret").exists()
    for output in ("first\n", "second\n"):
        (tmp_path / "output").write_text(output)
        paste(block, tmp_path)
        assert (tmp_path / "secret").read_text() == output
