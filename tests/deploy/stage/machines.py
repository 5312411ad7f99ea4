"""Debian machines that boot systemd in systemd-nspawn, and can log in to each other with SSH."""

import shlex
from pathlib import Path

from tests.deploy.stage.sandbox import FILES, RUN, bash, connect, in_background, run
from tests.support.real_processes import wait_until

PATH = "/usr/local/bin:/usr/sbin:/usr/bin"


class Machine:
    """A booted machine with the address 10.0.0.NUMBER. Its commands run as root, in a clone of the repository."""

    def __init__(self, name: str, number: int) -> None:
        self.name, self.root = name, RUN / name / "root"
        self._network = connect(name, number)
        run(f"""
            mkdir -p /run/{name}/{{upper,work,root}}
            cd /run/{name}
            mount -t overlay none -o lowerdir={FILES}/debian,upperdir=upper,workdir=work root
            cd root
            cp -a {FILES}/clone clone
            echo {name} >etc/hostname
            : >etc/machine-id
            mkdir -p root/.ssh
            # All machines have the same host key, so it can also serve as root's key.
            cp etc/ssh/ssh_host_ed25519_key root/.ssh/id_ed25519
            cp etc/ssh/ssh_host_ed25519_key.pub root/.ssh/authorized_keys
            echo "* $(cat root/.ssh/authorized_keys)" >root/.ssh/known_hosts
        """)
        self._boot()

    def _boot(self) -> None:
        script = f"""
            for each in $DEPLOY_CGROUPS; do mkdir "$each/$$"; echo 0 >"$each/$$/cgroup.procs"; done
            exec nsenter --net={self._network} systemd-nspawn --boot --directory={self.root} --machine={self.name} \
                --bind-ro=/run/hosts:/etc/hosts --register=no --keep-unit --link-journal=no --resolv-conf=off \
                --timezone=off --console=read-only --rlimit=RLIMIT_NOFILE=1024:$(ulimit -Hn) \
                systemd.journald.forward_to_console=1
        """
        run(in_background(self.name, script))
        pid = int((RUN / f"{self.name}.pid").read_text())
        self._children = Path(f"/proc/{pid}/task/{pid}/children")
        self._init = wait_until(self._find_init, f"{self.name} boots")
        # Some of Debian's own units may fail in a container.
        self.run("systemctl is-system-running --wait || systemctl --failed")

    def _find_init(self) -> str | None:
        pids = self._children.read_text().split()
        return next((pid for pid in pids if Path(f"/proc/{pid}/root/run/dbus/system_bus_socket").exists()), None)

    def run(self, script: str) -> str:
        enter = f"nsenter --target {self._init} --mount --uts --ipc --net --pid --root --wd"
        return run(f"{enter} env -i -C /clone HOME=/root PATH={PATH} {shlex.join(bash(script))}")

    def reboot(self) -> None:
        run(f"kill -s RTMIN+4 {self._init}")  # powers off
        wait_until(lambda: not self._children.exists(), f"{self.name} is off")
        self._boot()

    def copy_packages_to(self, other: Machine) -> None:
        """Save pip the time to install the dependencies again. It still reinstalls twisted-kv, as in an upgrade."""
        run(f"cp -a {self.root}/opt/twisted-kv {other.root}/opt/")

    def show(self, unit: str, name: str) -> str:
        """Return a property of a unit."""
        return self.run(f"systemctl show --value --property={name} {unit}").strip()

    def journal(self) -> str:
        return self.run("journalctl --unit 'kv-*'")

    def check_restart(self, unit: str, signal: str) -> None:
        """Send a signal to the unit's main process, and wait for the unit's first automatic restart."""
        assert self.show(unit, "NRestarts") == "0"
        self.run(f"systemctl kill --kill-whom=main --signal={signal} {unit}")
        wait_until(
            lambda: (self.show(unit, "NRestarts"), self.show(unit, "SubState")) == ("1", "running"),
            f"{unit} has restarted",
            poll_seconds=1,
        )

    def check_clean_stop(self, unit: str) -> None:
        self.run(f"systemctl is-active {unit}; systemctl stop {unit}")
        assert self.show(unit, "Result") == "success"
