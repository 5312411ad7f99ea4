"""The rows of the comparison.

A row is the same for every system. Results are compared only with others of the same run.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final, Literal

from benchmarks.shared.load_task_and_outcome import DataCall

GOALS: Final = {
    ("put", 1, 1): 1.1,
    ("put", 64, 1): 4.0,
    ("put", 256, 1): 3.7,
    ("put", 64, 64): 1.5,
    ("get", 256, 1): 5.5,
}
"""(kind, clients, connections) → the required multiple of etcd's throughput."""


TITLES: Final[dict[str, str]] = {
    "put": "put",
    "get": "linearizable get",
    "cas": "compare-and-set",
    "transaction": "transaction with two reads and two writes",
    "scan10": "scan of 10 keys",
    "scan10000": "scan of 10,000 keys",
    "watch": "put delivered to 1,000 watches",
    "lock": "lock handoff",
}


@dataclass(frozen=True)
class Row:
    """One line of the comparison.

    Attributes:
        clients: operations in flight; each client is a closed loop, all in one process.
        connections: client objects with a connection each, shared by the clients.
    """

    kind: Literal["put", "get"] | DataCall
    clients: int
    connections: int = 1

    @property
    def name(self) -> str:
        """Short, and the same in every file.

        >>> Row("put", 64, 64).name
        'put 64x64'
        """
        return f"{self.kind} {self.clients}" + (f"x{self.connections}" if self.connections > 1 else "")

    @property
    def title(self) -> str:
        """Return the text for reports."""
        clients = "1 client" if self.clients == 1 else f"{self.clients} clients"
        connections = f"{self.connections} connections" if self.connections > 1 else "one connection"
        return f"{TITLES[self.kind]}, {clients}, {connections}"

    @property
    def goal(self) -> float | None:
        """Return the required multiple of etcd's throughput, or None."""
        return GOALS.get((self.kind, self.clients, self.connections))


DATA_ROWS: Final = (
    Row("cas", 64),
    Row("transaction", 64),
    Row("scan10", 64),
    Row("scan10000", 4),
    Row("watch", 1),
    Row("lock", 2, 2),
)
"""The rows of ``--data-calls``."""


def rows_of(clients: Sequence[int]) -> list[Row]:
    """Return the rows for these numbers of clients: puts for each, puts with the middle one and a connection per
    client, and gets for the highest.

    >>> [row.name for row in rows_of([1, 64, 256])]
    ['put 1', 'put 64', 'put 256', 'put 64x64', 'get 256']
    """
    ranked = sorted(set(clients))
    middle = ranked[len(ranked) // 2]
    many = [Row("put", middle, middle)] if middle > 1 else []
    return [*(Row("put", count) for count in ranked), *many, Row("get", ranked[-1])]
