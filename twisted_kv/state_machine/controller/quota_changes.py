"""Computes the next user table from a change to a quota."""

from msgspec.structs import replace

from twisted_kv.common.constants import REDIS_PAGE_MARK
from twisted_kv.state_machine.commands import ErrorOutcome
from twisted_kv.state_machine.quotas import MEMORY_MAX, MEMORY_MIN, QUOTAS_MAX, Quota, RemoveQuota, SetQuota
from twisted_kv.state_machine.quoting import quote
from twisted_kv.state_machine.users import NAME_PATTERN, PREFIX_CHARACTERS_MAX, PREFIXES_MAX, Users


def apply_quota_change(users: Users, change: SetQuota | RemoveQuota) -> Users | ErrorOutcome:
    """Return the next user table, or the same one if nothing has to change."""
    name = change.quota.name if isinstance(change, SetQuota) else change.name
    quotas = [each for each in users.quotas if each.name != name]
    if isinstance(change, SetQuota):
        if trouble := _find_error(change.quota, quotas):
            return ErrorOutcome("BadRequest", trouble)
        quotas = sorted([*quotas, change.quota], key=lambda each: each.name)
    return users if (*quotas,) == users.quotas else replace(users, version=users.version + 1, quotas=(*quotas,))


def _find_error(quota: Quota, others: list[Quota]) -> str:
    if NAME_PATTERN.fullmatch(quota.name) is None:
        return "a name has 1 to 64 letters, digits and . _ @ - and begins with a letter or a digit"
    if not MEMORY_MIN <= quota.memory < MEMORY_MAX:
        return (
            f"{quota.memory:,} bytes are out of range: a quota has at least {MEMORY_MIN:,} bytes, and less than 1 EiB"
        )
    if not 1 <= len(quota.prefixes) <= PREFIXES_MAX:
        return f"a quota has 1 to {PREFIXES_MAX} prefixes"
    if any(len(prefix) > PREFIX_CHARACTERS_MAX or REDIS_PAGE_MARK in prefix for prefix in quota.prefixes):
        return f"a prefix has at most {PREFIX_CHARACTERS_MAX} characters, and none is U+FFFF"
    for other in others:
        if shared := sorted({*other.prefixes}.intersection(quota.prefixes)):
            return f"the prefix {quote(shared[0])} already belongs to quota {other.name}: change or remove that quota"
    return f"there are {QUOTAS_MAX} quotas already" if len(others) >= QUOTAS_MAX else ""
