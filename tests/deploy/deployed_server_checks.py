"""Checks of the servers that the container file, the compose file and the Kubernetes objects start."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

from twisted_kv.server import controller, group, node
from twisted_kv.server_settings import Settings
from twisted_kv.transport.endpoints import split_list

DEPLOY = Path(__file__).resolve().parents[2] / "docs" / "deploy"
OPTIONS: Mapping[str, Any] = {"kv-controller": controller.Options, "kv-group": group.Options, "kv-node": node.Options}
SECRET = re.compile(r"secret|passw|token|credential|private.?key|api.?key", re.IGNORECASE)


def settings_of(arguments: Sequence[str]) -> Settings:
    """Return the settings of a server from its arguments for ``twistd``; a mistake raises SystemExit."""
    options = OPTIONS[arguments[0]]()
    options.parseOptions(list(arguments[1:]))
    found: Settings = options.settings
    return found


def port_of(settings: Settings) -> str:
    """Return the port that a server binds on all interfaces."""
    matched = re.fullmatch(r"tcp:(\d+)", settings.listen)
    assert matched, settings.listen
    return matched[1]


def check_peers(servers: Mapping[str, Settings]) -> None:
    """Check that there are three controllers and groups of three, and that each has the right peers and controllers.

    Args:
        servers: host name → settings.
    """
    endpoints = {name: f"tcp:{name}:{port_of(settings)}" for name, settings in servers.items()}
    groups: dict[int, dict[int, str]] = {}
    for name, settings in servers.items():
        members = groups.setdefault(settings.gid, {})
        assert settings.node not in members, f"{name} is a second node {settings.node}"
        members[settings.node] = endpoints[name]
    for name, settings in servers.items():
        assert dict(settings.peers) == dict(sorted(groups[settings.gid].items())), name
        assert settings.insecure, f"{name} binds all interfaces"
        if settings.gid:
            assert list(settings.controllers) == [groups[0][number] for number in sorted(groups[0])], name
    assert {gid: sorted(members) for gid, members in groups.items()} == {gid: [1, 2, 3] for gid in groups}
    assert len(groups) == 3


def check_join(arguments: Iterable[str], controllers: str, servers: Mapping[str, Settings]) -> None:
    """Check that the join has every group with all of its members, and uses the controllers."""
    found = dict(argument.split("=", 1) for argument in arguments if re.match(r"\d+=", argument))
    wanted: dict[str, list[str]] = {}
    for name, settings in servers.items():
        wanted.setdefault(str(settings.gid), []).append(f"tcp:{name}:{port_of(settings)}")
    assert split_list(controllers) == wanted.pop("0")
    assert {gid: split_list(text) for gid, text in found.items()} == wanted


def check_no_secrets(text: str) -> None:
    """Check that the text contains no secrets, and no places for them."""
    lines = [line for line in text.splitlines() if "automountServiceAccountToken: false" not in line]
    assert not [line for line in lines if SECRET.search(line)]
