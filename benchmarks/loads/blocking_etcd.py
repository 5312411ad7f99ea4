"""One thread with a client of etcd for Python: ``python -m benchmarks.loads.blocking_etcd CERTIFICATES PORT``.

It connects to the leader, as a Clerk does. CERTIFICATES is the file with the authority's certificate.
"""

import sys
import time
from contextlib import suppress
from typing import Any

import pyetcd

from benchmarks.loads.dialogue import VALUE, one_by_one, serve
from benchmarks.shared.load_task_and_outcome import TIMEOUT_SECONDS


def connect_to_leader(certificates: str, first_port: str) -> Any:
    """Return a client of the leader, as soon as there is one."""

    def connect(port: str) -> Any:
        return pyetcd.client("127.0.0.1", int(port), ca_cert=certificates, timeout=TIMEOUT_SECONDS)

    deadline = time.monotonic() + TIMEOUT_SECONDS
    while time.monotonic() < deadline:
        with suppress(pyetcd.Etcd3Exception), connect(first_port) as client:
            if (leader := client.status().leader) and leader.client_urls:
                return connect(leader.client_urls[0].rpartition(":")[2])
        time.sleep(0.1)
    sys.exit("no member of etcd leads")


def main(client: Any) -> None:
    """Serve the loads."""

    def lock(key: str) -> None:
        with client.lock(key):
            pass

    calls = {"put": lambda key: client.put(key, VALUE), "get": client.get, "lock": lock}
    serve({name: one_by_one(call) for name, call in calls.items()})


if __name__ == "__main__":
    main(connect_to_leader(*sys.argv[1:]))
