"""Runs the built image with buildah, which needs no container engine.

Containers get the image's user, environment and entry point, their volumes, a network namespace, and no capabilities.
Memory limits, read-only root file systems and restart policies are not applied.
"""

import json
import shlex
from collections.abc import Mapping, Sequence
from pathlib import Path

from tests.deploy.stage.sandbox import FILES, RUN, connect, in_background, run

BUILDAH = f"buildah --root {FILES}/images --runroot /run/images --storage-driver overlay"
IMAGE = json.loads(run(f"{BUILDAH} inspect --type image twisted-kv"))["Docker"]["config"]
VOLUMES = RUN / "volumes"


class Container:
    """A container with the address 10.0.0.NUMBER, and volumes in the form NAME:PATH.

    Attributes:
        enter: the shell command that runs its arguments in the container.
    """

    def __init__(self, name: str, number: int, environment: Mapping[str, str], volumes: Sequence[str]) -> None:
        self.name = name
        container = run(f"{BUILDAH} from --pull-never twisted-kv").strip()
        root = run(f"{BUILDAH} mount {container}").strip()
        VOLUMES.mkdir(exist_ok=True)
        for volume, path in (each.split(":") for each in volumes):
            # As in Docker, a new volume is a copy of the directory in the image, or else belongs to root.
            if not (VOLUMES / volume).exists():
                create = f"cp -a {root}{path}" if Path(root + path).exists() else "mkdir"
                run(f"{create} {VOLUMES / volume}")
        options = [
            *("--isolation=chroot", "--cap-drop=all", "--no-hosts", "--volume=/run/hosts:/etc/hosts"),
            *(f"--volume={VOLUMES}/{volume}" for volume in volumes),
            *(f"--env={variable}={value}" for variable, value in environment.items()),
        ]
        self.enter = f"nsenter --net={connect(name, number)} {BUILDAH} run {shlex.join(options)} {container} --"

    def start_command(self, arguments: Sequence[str]) -> str:
        return in_background(self.name, f"exec {self.enter} {shlex.join([*IMAGE['Entrypoint'], *arguments])}")

    def run(self, script: str) -> str:
        return run(f"{self.enter} sh -ec {shlex.quote(script)}")

    def is_healthy(self, test: Sequence[str] = IMAGE["Healthcheck"]["Test"]) -> bool:
        kind, *words = test
        script = words[0] if kind == "CMD-SHELL" else shlex.join(words)
        return self.run(f"if ({script}) >&2; then echo healthy; fi") == "healthy\n"
