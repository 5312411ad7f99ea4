"""The processes of an endurance run, their faults, and the samples of what they use."""

import json
import os
import random
import re
import shutil
import signal
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path

import psutil

from tests.endurance.endurance_clients import ETCD_PORT
from tests.endurance.endurance_records import record
from tests.support.programs import ROOT, python_path
from tests.support.real_hosts import LIMIT_SECONDS, RealHosts
from twisted_kv.blocking import ControllerClerk
from twisted_kv.settings.host_access import read_access

HOSTS, LASTING, OTHERS = (1, 2, 3), 1, (2, 3)
"""The processes of one host are never ended, because a process that is restarted often cannot show a leak."""
LOG_BYTES_MAX = 2**20
"""The log is so short that each quarter of a run has many checkpoints."""
HISTORY_BYTES = 4 * 2**20
"""The busiest shard's share of the history must outlast a fault, or the watch of the run would resync."""
SHUFFLED_SHARDS = 6
MOVE_SECONDS = 0.2
"""Moving a shard back before it has arrived would only cancel its move."""
WORKER = "-m celery -A tests.endurance.endurance_tasks worker --pool solo --without-mingle --without-gossip"


def signal_family(parent: subprocess.Popen[bytes], signum: int) -> None:
    """Send a signal to a process and its children, such as a host and its servers."""
    if parent.poll() is None:
        for process in [found := psutil.Process(parent.pid), *found.children()]:
            with suppress(psutil.NoSuchProcess):
                process.send_signal(signum)


class Cluster:
    """Three hosts with two groups and TLS, an application, and a worker of Celery, all in the working directory."""

    def __init__(self, hosts: RealHosts, host_options: list[object]) -> None:
        self.hosts, self._host_options = hosts, host_options
        self._programs: dict[str, subprocess.Popen[bytes]] = {}
        self._environment: dict[str, str] = {}

    def __enter__(self) -> Cluster:
        return self

    def __exit__(self, *_: object) -> None:
        self.kill_programs(*self._programs)

    def start(self, rate: float, fills: int) -> None:
        hosts = self.hosts
        hosts.found_with(self._options, count=len(HOSTS), servers=2)
        password = hosts.kv("user", "set", "site", "--reads", "", "--writes", "", "--new-secret").split()[-1]
        shutil.copy(hosts.data(1) / "tls" / "ca.pem", ".")
        manual = next((ROOT / "docs").rglob("redis-failover.md")).read_text()
        for name, text in re.findall(r"^```python\n# (kv_hosts.py|celeryconfig.py)\n(.*?)^```", manual, re.M | re.S):
            Path(name).write_text(text.replace("10.0.0.", f"{hosts.subnet}."))
        self._environment = {name: value for name, value in os.environ.items() if not name.lower().endswith("_proxy")}
        self._environment |= {
            "PASSWORD": password,
            "PYTHONPATH": f"{Path.cwd()}{os.pathsep}{python_path()}",
            "TWISTED_KV_CREDENTIALS": str(hosts.credentials()),
        }
        self.start_program("worker", *WORKER.split())
        arguments = map(str, (rate, fills, hosts.data(LASTING)))
        self.start_program("application", "-m", "tests.endurance.endurance_clients", *arguments)

    def start_program(self, name: str, *arguments: str) -> subprocess.Popen[bytes]:
        with open(f"{name}.out", "ab") as log:
            options = {"env": self._environment, "stdin": subprocess.PIPE, "stdout": log, "stderr": log}
            self._programs[name] = subprocess.Popen([sys.executable, *arguments], **options)
        return self._programs[name]

    def kill_programs(self, *names: str) -> None:
        for process in [self._programs.pop(name) for name in names]:
            signal_family(process, signal.SIGKILL)
            process.stdin.close()
            process.wait()

    def supervise(self) -> None:
        """Restart a worker that has exited, as the manual advises."""
        assert self._programs["application"].poll() is None, "the application has ended; see application.out"
        if self._programs["worker"].poll() is not None:
            self.restart_worker()

    def restart_worker(self) -> None:
        self.kill_programs("worker")
        self.start_program("worker", *WORKER.split())

    def stop_application(self) -> None:
        self._programs["application"].stdin.close()
        self._programs["application"].wait(LIMIT_SECONDS)

    def restart(self, number: int) -> None:
        self.hosts.restart(number, *self._options(number))

    def shuffle_shards(self, rng: random.Random) -> None:
        """Move some shards to the other group and back, which makes both groups discard shards."""
        controllers, credentials = read_access(str(self.hosts.data(LASTING)))
        with ControllerClerk(controllers, credentials=credentials, timeout=LIMIT_SECONDS) as admin:
            owners = admin.query().shards
            shards = rng.sample(range(len(owners)), SHUFFLED_SHARDS)
            for shard in shards:
                admin.move(shard, *({*owners} - {owners[shard]}))
                time.sleep(MOVE_SECONDS)
            for shard in shards:
                admin.move(shard, owners[shard])

    def sample(self) -> None:
        """Record the disk space of each host, and what each of its processes and the application use."""
        pids, disks = {"application": self._programs["application"].pid}, {}
        for number, host in [*self.hosts.processes.items()]:
            pids |= {f"host-{number}": host.pid}
            pids |= {f"host-{number}/{name}": pid for name, pid in self.hosts.server_pids(number).items()}
            with suppress(FileNotFoundError):
                disks[f"host-{number}"] = sum(
                    each.stat().st_blocks * 512 for each in self.hosts.data(number).rglob("*")
                )
        processes = {}
        for name, pid in pids.items():
            with suppress(psutil.Error):
                process = psutil.Process(pid)
                processes[name] = {
                    "pid": pid,
                    "memory": process.memory_info().rss,
                    "files": process.num_fds(),
                    "threads": process.num_threads(),
                    "processor": round(sum(process.cpu_times()[:2]), 2),
                }
        record("sample", processes=processes, disks=disks, load=os.getloadavg()[0])

    def _options(self, number: int) -> list[object]:
        interface = f"interface={self.hosts.address(number)}"
        listeners = ["--redis", f"tcp:6379:{interface}", "--etcd", f"tcp:{ETCD_PORT}:{interface}"]
        return [*listeners, "--log-bytes-max", LOG_BYTES_MAX, "--history-bytes", HISTORY_BYTES, *self._host_options]


class Faults:
    """Faults that last for ``seconds``. Their order is fixed, so that all quarters of a run have the same ones."""

    def __init__(self, cluster: Cluster, seconds: float, rng: random.Random) -> None:
        self._cluster, self._hosts, self._seconds, self._rng = cluster, cluster.hosts, seconds, rng
        self.all = (
            self.freeze_lasting_host,  # the preferred listener of Redis is then on a host that can be killed
            self.kill_host,
            self.move_shard,
            self.kill_clients,
            self.stop_host,
            self.kill_server,
            self.move_shard,
            self.freeze_host,
            self.freeze_lasting_host,
            self.stop_host,
        )
        self._moved: tuple[int, int] | None = None

    def kill_host(self) -> None:
        number = self._rng.choice(OTHERS)
        signal_family(self._hosts.processes[number], signal.SIGKILL)
        self._restart(number)

    def stop_host(self) -> None:
        self._restart(self._rng.choice(OTHERS))

    def freeze_host(self) -> None:
        self._freeze(self._rng.choice(OTHERS))

    def freeze_lasting_host(self) -> None:
        self._freeze(LASTING)

    def kill_server(self) -> None:
        """Kill a server, which its host starts again."""
        servers = self._hosts.server_pids(self._rng.choice(OTHERS))
        os.kill(servers[self._rng.choice(sorted(servers))], signal.SIGKILL)

    def kill_clients(self) -> None:
        self._cluster.restart_worker()
        dying = self._cluster.start_program("dying", "-m", "tests.endurance.endurance_clients", "--die")
        assert dying.wait(LIMIT_SECONDS) == -signal.SIGKILL, "a client has failed; see dying.out"
        self._cluster.kill_programs("dying")

    def move_shard(self) -> None:
        """Move a shard to the other group, or move the previous one back."""
        if self._moved:
            (shard, gid), self._moved = self._moved, None
        else:
            owners = json.loads(self._hosts.kv("query", "--json"))["shards"]
            shard = self._rng.randrange(len(owners))
            self._moved, (gid,) = (shard, owners[shard]), {*owners} - {owners[shard]}
        self._hosts.kv("move", shard, gid)

    def _restart(self, number: int) -> None:
        self._hosts.kill(number, signum=signal.SIGTERM)
        time.sleep(self._seconds)
        self._cluster.restart(number)

    def _freeze(self, number: int) -> None:
        try:
            signal_family(self._hosts.processes[number], signal.SIGSTOP)
            time.sleep(self._seconds)
        finally:
            signal_family(self._hosts.processes[number], signal.SIGCONT)
