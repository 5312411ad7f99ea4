"""The checks of a leader before it logs a request, done at once."""

from twisted_kv.state_machine.commands import ErrorOutcome
from twisted_kv.state_machine.keys.transaction_checks import check_request, check_steps
from twisted_kv.state_machine.slices import finish


def check_transaction(*arguments, **options):
    """Return why `check_steps` refuses a transaction, or None."""
    checked = finish(check_steps(*arguments, **options))
    return checked if isinstance(checked, ErrorOutcome) else None


def check_whole(operation, value_bytes_max, shards):
    """Return why a transaction within one shard is refused, or None."""
    refused = check_request(operation, value_bytes_max)
    return refused or check_transaction(operation.key, operation.value, value_bytes_max, shards)
