"""The image and the cluster in docs/deploy/container, checked without a container engine."""

import json
import re
import shutil
import subprocess
from fnmatch import fnmatch
from typing import Any

import pytest
import yaml

from tests.deploy.deployed_server_checks import DEPLOY, check_no_secrets, compose_services, settings_of
from tests.deploy.manual_steps import CONTAINERS
from twisted_kv.cli.all_commands import cli
from twisted_kv.cli.commands.probe import probe_command
from twisted_kv.server.twistd_service import STOP_SECONDS

ROOT = DEPLOY.parents[1]
CONTAINER = DEPLOY / "container"
FILE = CONTAINER / "Containerfile"
COMPOSE = CONTAINER / "compose.yaml"
INSTRUCTIONS = {
    *("ARG", "CMD", "COPY", "ENTRYPOINT", "ENV", "EXPOSE", "FROM", "HEALTHCHECK", "LABEL", "RUN", "STOPSIGNAL"),
    *("USER", "VOLUME", "WORKDIR"),
}
"""Allowed instructions. ADD is not: it downloads and unpacks."""


def instructions() -> list[tuple[str, str]]:
    """Return each instruction with its arguments; continued lines are joined."""
    lines = [line for line in FILE.read_text().splitlines() if line and not line.startswith("#")]
    joined = re.sub(r"\s*\\\n\s*", " ", "\n".join(lines))
    found = [(line.partition(" ")[0], line.partition(" ")[2].strip()) for line in joined.splitlines()]
    assert {word for word, _ in found} <= INSTRUCTIONS
    return found


def last(word: str) -> str:
    """Return the arguments of the last instruction of a kind, which is the one that counts."""
    return [rest for found, rest in instructions() if found == word][-1]


def test_the_image_has_only_the_result_of_the_build() -> None:
    stages = [rest for word, rest in instructions() if word == "FROM"]
    assert len(stages) == 2
    for stage in stages:
        image, _, tag = stage.split()[0].rpartition(":")
        assert image, "an image without a tag changes"
        assert tag not in ("latest", "")
    copied = [rest for word, rest in instructions() if word == "COPY"]
    assert copied[-1].startswith("--from=build /opt/twisted-kv ")


def test_the_user_is_a_number_and_not_root() -> None:
    user, group = last("USER").split(":")
    assert int(user) > 0
    assert int(group) > 0
    after = instructions()[[word for word, _ in instructions()].index("USER") :]
    assert "RUN" not in [word for word, _ in after]


def test_process_and_stop_signal() -> None:
    entrypoint = json.loads(last("ENTRYPOINT"))
    assert entrypoint[0] == "twistd"
    assert {"--nodaemon", "--pidfile="} <= set(entrypoint)
    assert last("STOPSIGNAL") == "SIGTERM"
    assert settings_of(json.loads(last("CMD"))).insecure is False


@pytest.mark.parametrize("data", ["", "/var/lib/twisted-kv/host"])
def test_the_health_check_is_a_valid_command(data: str) -> None:
    """A host is asked with the certificate in its directory, so without an endpoint."""
    script = last("HEALTHCHECK").partition(" CMD ")[2].replace("exec twisted-kv", "echo")
    default = re.search(r"PROBED=(\S+)", last("ENV"))
    assert default
    words = subprocess.check_output(
        ["/bin/sh", "-c", script], env={"PROBED": default[1], "TWISTED_KV_DATA": data}, text=True
    )
    assert (default[1] in words) == (not data)
    probe(*words.split())


def probe(*arguments: str) -> None:
    """Parse a health check like the command, without running it."""
    place = arguments.index("probe")
    with cli.make_context("twisted-kv", list(arguments[: place + 1])) as outer:
        probe_command.make_context("probe", list(arguments[place + 1 :]), parent=outer)


def test_only_existing_needed_files_are_copied() -> None:
    """``COPY .`` would include virtual environments and data."""
    allowed = [
        line[1:] for line in (CONTAINER / "Containerfile.dockerignore").read_text().splitlines() if line[:1] == "!"
    ]
    taken = []
    for word, rest in instructions():
        if word == "COPY" and "--from" not in rest:
            taken += rest.split()[:-1]
    assert sorted(name.removeprefix("./") for name in taken) == sorted(allowed)
    assert all((ROOT / name).exists() for name in allowed)
    assert not any(fnmatch(name, "*[*?]*") for name in allowed)


@pytest.mark.parametrize("file", [FILE, COMPOSE], ids=lambda file: file.name)
def test_there_are_no_secrets(file: Any) -> None:
    check_no_secrets(file.read_text())


def test_downloads_are_not_kept() -> None:
    for word, rest in instructions():
        if word == "RUN":
            assert "pip install" not in rest or "--no-cache-dir" in rest
            assert not re.search(r"\b(curl|wget|sudo)\b|apt-get", rest)


def test_each_host_has_its_own_name_and_volume_and_all_share_the_token_and_backups() -> None:
    [backups] = re.findall(r"--backup-to (\S+)", CONTAINERS)
    for name, service in compose_services().items():
        settings = settings_of(service["command"])
        assert (settings.address, settings.insecure) == (name, False)
        assert settings.join_file is not None
        mounts = {name: settings.data.parent, "token": settings.join_file.parent, "backups": backups}
        assert service["volumes"] == [f"{volume}:{path}" for volume, path in mounts.items()]
        assert service["environment"]["TWISTED_KV_DATA"] == str(settings.data)
        probe(*service["healthcheck"]["test"][2:])
    assert yaml.safe_load(COMPOSE.read_text())["volumes"].keys() == {*compose_services(), "token", "backups"}


def test_the_user_owns_every_mount_point() -> None:
    """A new volume inherits the owner of the directory in the image. If there is none, root owns the volume."""
    user, _ = last("USER").split(":")
    owned = last("RUN").partition(f"install --directory --owner={user} ")[2].split()
    assert {each.split(":")[1] for service in compose_services().values() for each in service["volumes"]} <= {*owned}


def test_each_host_has_the_documented_memory_limit() -> None:
    [gibibytes] = re.findall(r"(\d+) GiB", CONTAINERS)
    assert {service.get("mem_limit") for service in compose_services().values()} == {f"{gibibytes}g"}


def test_services_have_no_privileges_and_no_open_ports() -> None:
    networks = yaml.safe_load(COMPOSE.read_text())["networks"]
    for name, service in compose_services().items():
        assert not service.keys() & {"privileged", "ports", "network_mode", "pid", "ipc", "user"}, name
        assert [networks[network]["internal"] for network in service["networks"]] == [True]
        assert (service["read_only"], service["cap_drop"], service["ulimits"]["core"]) == (True, ["ALL"], 0)
        assert "no-new-privileges:true" in service["security_opt"]
        assert float(service["stop_grace_period"].rstrip("s")) > STOP_SECONDS


def test_the_image_is_built_once() -> None:
    """Building one name twice at the same time fails."""
    assert {(service["image"], service["pull_policy"]) for service in compose_services().values()} == {
        ("twisted-kv", "never")
    }
    [build] = [service["build"] for service in compose_services().values() if "build" in service]
    assert (COMPOSE.parent / build["context"]).resolve() == ROOT
    assert (ROOT / build["dockerfile"]).samefile(FILE)


def test_the_image_has_what_all_listeners_need() -> None:
    [installed] = [rest for word, rest in instructions() if word == "RUN" and "pip install" in rest]
    assert "'.[tls,metrics,redis,grpc,s3]'" in installed


def test_docker_compose_accepts_the_file() -> None:
    docker = shutil.which("docker")
    if docker is None or subprocess.run([docker, "compose", "version"], capture_output=True, check=False).returncode:
        pytest.skip("needs docker compose")
    command = [docker, "compose", "-f", str(COMPOSE), "config", "--quiet"]
    ended = subprocess.run(command, capture_output=True, text=True, check=False)
    assert (ended.returncode, ended.stderr) == (0, "")
