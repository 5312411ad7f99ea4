"""The internal limits of a Clerk. Programs get the defaults; tests and the simulator pass others."""

from dataclasses import dataclass
from typing import Final

from twisted_kv.state_machine.settings import MACHINE_SETTINGS


@dataclass(frozen=True, slots=True)
class ClientSettings:
    """How a Clerk divides its calls into requests, and how long it keeps its sessions.

    Attributes:
        page_keys: the number of keys in the first page of a scan.
        page_jobs: the number of jobs that are read at a time.
        round_keys: the most keys of a bulk call that are split at a time, which blocks the client's reactor.
        bulk_keys: the most keys of a bulk call in one operation.
        many_steps: a transaction with more steps probably needs a permit from the leader.
        few_keys: a group that has at most this many keys with a prefix deletes them in all its shards together.
        id_seconds: how long a job's ID stays in use.
        former_ids_seconds: how often a Clerk checks whether the IDs from before a queue's last raise have expired.
        collection_pages: the number of pages of a Redis collection that a dump reads at a time.
        session_idle_seconds: a session that has been idle for this long is not reused. The servers will soon evict it,
            and a write whose answer is lost would then have an unknown outcome.
    """

    page_keys: int = 1000
    page_jobs: int = 200
    round_keys: int = 16_000
    bulk_keys: int = 500
    many_steps: int = MACHINE_SETTINGS.piece_keys
    few_keys: int = 1000
    id_seconds: float = 24 * 3600.0
    former_ids_seconds: float = 600.0
    collection_pages: int = 128
    session_idle_seconds: float = 20 * 60.0

    def __post_init__(self) -> None:
        assert min(self.page_keys, self.page_jobs, self.round_keys, self.bulk_keys) > 0


CLIENT_SETTINGS: Final = ClientSettings()
assert 1000 * CLIENT_SETTINGS.session_idle_seconds < MACHINE_SETTINGS.replicated.session_period_ms
