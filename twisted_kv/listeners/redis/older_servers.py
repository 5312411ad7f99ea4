"""How the listener handles groups in which some server runs an older version, as during a rolling upgrade.

Such a group may refuse collection edits, large transactions and cross-shard transactions. A Clerk would retry some of
them until the upgrade ends, so the listener withdraws them and sends the commands in an older form.
"""

from typing import Any, Final

from twisted.internet.defer import Deferred

from twisted_kv.client.batching.pending_calls import PendingCalls
from twisted_kv.common.constants import MIB
from twisted_kv.errors import BadRequest, KVError, Reason, reason_in, reason_of
from twisted_kv.listeners.redis.replies import RedisError
from twisted_kv.state_machine.transactions import LEVEL_1_CROSS_SHARD_BYTES_MAX

WITHDRAW_SECONDS: Final = 1.0
"""After this long, a pending transaction is checked for whether it is waiting for an upgrade."""
DIVIDED_SECONDS: Final = 10.0
"""For this long after older servers reject a transaction, commands are split into parts that they accept."""
OLD_MSET_BYTES_MAX: Final = LEVEL_1_CROSS_SHARD_BYTES_MAX - MIB


def withdraw_if_too_new(calls: PendingCalls, committing: Deferred[Any]) -> None:
    """Withdraw a transaction if it is waiting for an upgrade to finish."""
    for call in [*calls.pending.waiting]:
        if call.deferred is committing and reason_in(call.last_failure) is Reason.OLD_SERVERS:
            call.withdraw()


def may_refuse_edits(error: KVError) -> bool:
    """Return whether an error may mean that a group does not support edits. An older leader raises BadRequest."""
    return isinstance(error, BadRequest) or reason_of(error) is Reason.OLD_SERVERS


def cross_shard_error() -> RedisError:
    """Return the reply to a command with keys of several shards that cannot be divided."""
    return RedisError(f"CROSSSLOT Keys in request don't hash to the same slot, and {Reason.OLD_SERVERS.value}")
