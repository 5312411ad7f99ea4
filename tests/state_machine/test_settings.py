from dataclasses import asdict

from twisted_kv.common.constants import MIB
from twisted_kv.state_machine.settings import MACHINE_SETTINGS


def test_the_replicated_limits_are_those_of_version_0_5():
    """Otherwise, members of two versions would apply one command differently."""
    assert asdict(MACHINE_SETTINGS.replicated) == {
        "sessions_max": 4096,
        "results_max": 1024,
        "inline_bytes": 1024,
        "session_period_ms": 1_800_000,
        "history_bytes": 4 * MIB,
        "history_row_bytes": 16 * MIB,
        "expired_keys": 2000,
        "result_bytes": 16 * MIB,
        "open_max": 1024,
        "open_bytes_max": 64 * MIB,
        "audit_records": 10_000,
    }
