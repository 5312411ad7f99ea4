"""Three hosts on one machine: network namespaces on a bridge, which can be disconnected one by one.

Everything is created inside private namespaces of this process (``enter``): network, /run and process ids. The kernel
removes them when the process ends, so nothing else on the machine changes. Needs root, iproute2 and unshare.
"""

import os
import shutil
import subprocess
import sys
from collections.abc import Sequence

SUBNET = "10.77.0"
OUTSIDE = f"{SUBNET}.254"
"""Address of the client, which is on the bridge and always connected."""
INSIDE = "TWISTED_KV_HOSTS_INSIDE"
UNSHARE = ["unshare", "--mount", "--net", "--pid", "--fork", "--mount-proc", "--kill-child=KILL"]


def missing_requirement() -> str | None:
    """Return why namespaces cannot be created here, or None."""
    if sys.platform != "linux":
        return "network namespaces exist on Linux only"
    if os.geteuid() != 0:
        return "network namespaces need root"
    for program in ("ip", "unshare", "mount"):
        if shutil.which(program) is None:
            return f"{program} is not installed"
    attempt = f"{' && '.join(_PRIVATE_RUN)} && ip netns add kv && ip link add kv type bridge"
    tried = subprocess.run([*UNSHARE, "sh", "-c", attempt], capture_output=True, text=True, check=False)
    return None if tried.returncode == 0 else f"namespaces cannot be created here: {tried.stderr.strip()}"


def enter() -> None:
    """Run this program again, from its start, in private namespaces instead of this process."""
    if os.environ.get(INSIDE):
        for command in _PRIVATE_RUN:
            run(command.split())
        return
    os.environ[INSIDE] = "1"
    os.execvp(UNSHARE[0], [*UNSHARE, sys.executable, *sys.orig_argv[1:]])


class Network:
    """The hosts and the bridge between them.

    Attributes:
        addresses: name of a host → its address.
    """

    def __init__(self, names: Sequence[str]) -> None:
        self.addresses = {name: f"{SUBNET}.{place}" for place, name in enumerate(names, 1)}
        run(["ip", "link", "set", "lo", "up"])
        run(["ip", "link", "add", "bridge", "type", "bridge"])
        run(["ip", "address", "add", f"{OUTSIDE}/24", "dev", "bridge"])
        run(["ip", "link", "set", "bridge", "up"])
        for name, address in self.addresses.items():
            run(["ip", "netns", "add", name])
            run(["ip", "link", "add", f"to-{name}", "type", "veth", "peer", "name", "eth0", "netns", name])
            run(["ip", "link", "set", f"to-{name}", "master", "bridge", "up"])
            run(["ip", "-n", name, "link", "set", "lo", "up"])
            run(["ip", "-n", name, "address", "add", f"{address}/24", "dev", "eth0"])
            run(["ip", "-n", name, "link", "set", "eth0", "up"])

    def disconnect(self, name: str) -> None:
        """Disconnect a host, as if its cable was pulled: packets are lost without an error."""
        run(["ip", "link", "set", f"to-{name}", "down"])

    def connect(self, name: str) -> None:
        run(["ip", "link", "set", f"to-{name}", "up"])


def command_on(host: str, command: Sequence[str]) -> list[str]:
    """Return the command that runs a command on a host."""
    return ["ip", "netns", "exec", host, *command]


def run(command: Sequence[str]) -> None:
    """Run a command that must succeed."""
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    if result.returncode != 0:
        raise RuntimeError(f"{' '.join(command)}: {result.stderr.strip()}")


# ``ip netns`` uses /run/netns, and its mounts must stay private.
_PRIVATE_RUN = ("mount --make-rprivate /", "mount -t tmpfs none /run", "mkdir -p /run/netns /run/kv")
