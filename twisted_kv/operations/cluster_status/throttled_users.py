"""Finds the users whose rate limits have recently delayed requests (replica/handlers/rate_limits)."""

from typing import NamedTuple

from twisted_kv.operations.cluster_status.number_ranges import format_ranges
from twisted_kv.operations.cluster_status.report import ClusterReport


class ThrottledUser(NamedTuple):
    """A user, its rate limit, and the groups in which it has reached that limit."""

    user: str
    rate: int
    groups: list[int]

    def describe(self) -> str:
        """Return the message for ``status`` and ``usage``.

        >>> ThrottledUser("shop", 1000, [1, 2, 3]).describe().partition(":")[0]
        'user shop is throttled to 1,000 keys per second in groups 1-3'
        """
        where = f"group{'s' * (len(self.groups) > 1)} {format_ranges(self.groups)}"
        advice = f"to change that, run twisted-kv user edit {self.user} --rate N"
        return f"user {self.user} is throttled to {self.rate:,} keys per second in {where}: {advice}"


def throttled_users(report: ClusterReport) -> list[ThrottledUser]:
    """Return the throttled users, sorted by name."""
    found: dict[str, ThrottledUser] = {}
    for gid, members in sorted(report.groups.items()):
        for user, rate in {user: rate for member in members for user, rate in member.throttled.items()}.items():
            found.setdefault(user, ThrottledUser(user, rate, [])).groups.append(gid)
    return sorted(found.values())
