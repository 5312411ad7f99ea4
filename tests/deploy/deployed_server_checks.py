"""Checks of the servers that the container file, the compose file and the Kubernetes objects start."""

import re
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import yaml

from twisted_kv.server import host, node
from twisted_kv.settings.server_settings import Settings

DEPLOY = Path(__file__).resolve().parents[2] / "docs" / "deploy"
OPTIONS: Mapping[str, Any] = {"kv-host": host.Options, "kv-node": node.Options}
SECRET = re.compile(r"kv1-|passw|credential|private.?key|api.?key|stringData|--join[= ]", re.IGNORECASE)


def settings_of(arguments: Sequence[str]) -> Settings:
    """Return the settings of a server from its arguments for ``twistd``; a mistake raises SystemExit."""
    options = OPTIONS[arguments[0]]()
    options.parseOptions(list(arguments[1:]))
    found: Settings = options.settings
    return found


def compose_services() -> dict[str, dict[str, Any]]:
    """Return name → service of the compose file."""
    return dict(yaml.safe_load((DEPLOY / "container" / "compose.yaml").read_text())["services"])


def pod_arguments(container: Mapping[str, Any], pod: str, namespace: str) -> list[str]:
    """Return the arguments of a container, with the variables replaced as Kubernetes does it."""
    fields = {"metadata.name": pod, "metadata.namespace": namespace}
    values = {
        each["name"]: each.get("value") or fields[each["valueFrom"]["fieldRef"]["fieldPath"]]
        for each in container["env"]
    }
    return [re.sub(r"\$\((\w+)\)", lambda found: values[found[1]], text) for text in container["args"]]


def check_no_secrets(text: str) -> None:
    """Check that the text contains no token and no other secret."""
    assert not [line for line in text.splitlines() if SECRET.search(line)]
