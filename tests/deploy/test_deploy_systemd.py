"""The units in docs/deploy/systemd, checked by their own rules and, if installed, by systemd."""

import re
import shutil
import subprocess
from pathlib import Path

import pytest

from twisted_kv.operations.admin.local_cluster import twistd
from twisted_kv.server.twistd_service import STOP_SECONDS

UNITS = Path(__file__).resolve().parents[2] / "docs" / "deploy" / "systemd"
SERVICES = sorted(UNITS.glob("*.service"))
ANALYZE = shutil.which("systemd-analyze")
EXPOSURE_MAX = 20
"""Of 100, according to ``systemd-analyze security``."""


def sections(unit: Path) -> dict[str, dict[str, list[str]]]:
    """Return section → key → values; other lines are an error."""
    found: dict[str, dict[str, list[str]]] = {}
    section = ""
    for line in unit.read_text().splitlines():
        if not line or line.startswith("#"):
            continue
        if heading := re.fullmatch(r"\[(\w+)\]", line):
            section = heading[1]
            found[section] = {}
        else:
            key, equals, value = line.partition("=")
            assert equals, line
            assert re.fullmatch(r"[A-Za-z]+", key), line
            found[section].setdefault(key, []).append(value)
    return found


@pytest.fixture(params=SERVICES, ids=lambda unit: unit.stem)
def service(request: pytest.FixtureRequest) -> Path:
    return request.param


def test_each_service_has_a_unit() -> None:
    assert [unit.name for unit in SERVICES] == [
        f"kv-{name}.service" for name in ("controller@", "group@", "host", "node@")
    ]


def test_the_units_of_servers_differ_only_in_their_names() -> None:
    """A correction in one must be made in all."""

    def common(unit: Path) -> str:
        kind = unit.name.split("@")[0]
        text = re.sub(r"^Description=.*$", "", unit.read_text(), flags=re.MULTILINE)
        return text.replace(kind, "kv-X")

    assert len({common(unit) for unit in UNITS.glob("*@.service")}) == 1


def test_the_unit_of_a_host_has_the_sandbox_of_the_others() -> None:
    host, group = (sections(UNITS / name)["Service"] for name in ("kv-host.service", "kv-group@.service"))
    different = {key for key in {*host, *group} if host.get(key) != group.get(key)}
    assert different == {"ExecStart", "EnvironmentFile", "StateDirectory", "WorkingDirectory", "KillMode", "OOMPolicy"}


def test_the_settings_of_a_unit(service: Path) -> None:
    """No root, a umask, no core dumps, which would contain values; and the options that twistd needs."""
    settings = {key: values[-1] for key, values in sections(service)["Service"].items()}
    kind, is_template, _ = service.stem.partition("@")
    name = "%i" if is_template else "host"
    program, *arguments = settings["ExecStart"].split()
    assert program.endswith("/twistd")
    own = ["--config", f"/etc/twisted-kv/{name}.toml"]
    if not is_template:
        own = ["--data", "/var/lib/twisted-kv/host", *own, "--join-file", "/etc/twisted-kv/token"]
    assert arguments == ["--nodaemon", "--pidfile=", kind, *own]
    assert (settings["Type"], settings["NotifyAccess"], settings["Restart"]) == ("notify", "main", "on-failure")
    assert settings["User"] == settings["Group"] == "twisted-kv"
    assert (settings["UMask"], settings["LimitCORE"], settings["StateDirectoryMode"]) == ("0077", "0", "0700")
    assert settings["StateDirectory"] == f"twisted-kv/{name}"
    assert (settings["ProtectSystem"], settings["NoNewPrivileges"], settings["CapabilityBoundingSet"]) == (
        "strict",
        "yes",
        "",
    )
    assert "SIGTERM" in settings["SuccessExitStatus"] and settings["RestartForceExitStatus"] == "SIGHUP"
    assert sections(service)["Unit"]["StartLimitIntervalSec"] == ["0"], "systemd would give up for good"
    assert int(settings["TimeoutStopSec"]) > STOP_SECONDS
    assert int(settings["WatchdogSec"]) > int(settings["TimeoutStopSec"])


def test_the_socket_has_the_name_in_its_example() -> None:
    [unit] = UNITS.glob("*.socket")
    settings = sections(unit)["Socket"]
    assert f"name={settings['FileDescriptorName'][0]}" in unit.read_text()
    assert settings["ListenStream"][0].startswith("127.0.0.1:")


def copy_units(directory: Path) -> list[str]:
    """Write copies of the units with the twistd of this interpreter, since systemd checks that the program exists."""
    program = twistd()[0]
    for unit in UNITS.glob("kv-*"):
        (directory / unit.name).write_text(unit.read_text().replace("/opt/twisted-kv/bin/twistd", program))
    return sorted(str(path) for path in directory.iterdir())


@pytest.mark.slow
@pytest.mark.skipif(ANALYZE is None, reason="needs systemd-analyze")
def test_systemd_accepts_the_units(tmp_path: Path) -> None:
    assert ANALYZE is not None
    units = copy_units(tmp_path)
    ended = subprocess.run([ANALYZE, "verify", "--man=no", *units], capture_output=True, text=True, check=False)
    assert (ended.returncode, ended.stdout, ended.stderr) == (0, "", "")
    broken = tmp_path / "kv-group@.service"
    broken.write_text(broken.read_text().replace("ProtectSystem=", "ProtectSystems="))
    ended = subprocess.run([ANALYZE, "verify", "--man=no", str(broken)], capture_output=True, text=True, check=False)
    assert "ProtectSystems" in ended.stderr


@pytest.mark.skipif(ANALYZE is None, reason="needs systemd-analyze")
def test_the_units_are_hardened(tmp_path: Path, service: Path) -> None:
    assert ANALYZE is not None
    copy_units(tmp_path)
    command = [ANALYZE, "security", "--offline=true", f"--threshold={EXPOSURE_MAX}", "--no-pager"]
    ended = subprocess.run([*command, str(tmp_path / service.name)], capture_output=True, text=True, check=False)
    if "unrecognized option" in ended.stderr or "Unknown" in ended.stderr:
        pytest.skip("this systemd-analyze checks only installed units")
    assert ended.returncode == 0, ended.stdout
