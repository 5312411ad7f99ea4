"""The OPTIONS of a task backend, including its cron schedules."""

from datetime import datetime
from typing import Annotated, Any
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

import msgspec
from cronsim import CronSim, CronSimError
from django.conf import settings

from twisted_kv.django.connection import SettingsGroup
from twisted_kv.state_machine.keys.job_partitions import PARTITIONS_MAX

Duration = Annotated[float, msgspec.Meta(gt=0, le=10 * 365 * 86400)]


class CronSchedule(SettingsGroup, frozen=True):
    """A periodic task.

    Attributes:
        task: the dotted path of the task.
        cron: a cron expression with five fields, or six if the first is the second.
        time_zone: the time zone of ``cron``. Defaults to Django's TIME_ZONE.
    """

    task: str
    cron: str
    time_zone: str | None = None
    args: list[Any] = msgspec.field(default_factory=list)
    kwargs: dict[str, Any] = msgspec.field(default_factory=dict)

    def __post_init__(self) -> None:
        try:
            CronSim(self.cron, datetime.now(ZoneInfo(self.zone_name)))
        except CronSimError as error:
            raise ValueError(f"{self.cron!r} is not a valid cron expression: {error}") from None
        except ZoneInfoNotFoundError, OSError:
            raise ValueError(f"{self.zone_name!r} is not a known time zone") from None

    @property
    def zone_name(self) -> str:
        """The name of the time zone in which the expression is evaluated."""
        return self.time_zone or settings.TIME_ZONE or "UTC"

    def next_after(self, time: float) -> float:
        """Return the first due time after ``time``, or infinity if there is none. Both are Unix times.

        At daylight saving changes, cronsim follows Debian's cron: a fixed time runs once, even if it is skipped or
        repeated. An expression with a wildcard minute or hour, or with seconds, runs whenever the local time matches.
        """
        times = (due.timestamp() for due in CronSim(self.cron, datetime.fromtimestamp(time, ZoneInfo(self.zone_name))))
        # During a repeated hour, cronsim can return a time in the hour's first pass, which is in the past.
        return next((due for due in times if due > time), float("inf"))


class TaskOptions(SettingsGroup, frozen=True):
    """A task backend's options. Times are in seconds.

    Attributes:
        retries: how often a task that raises an exception is retried.
        retry_delay: the delay before the first retry. It doubles with each attempt.
        result_ttl: how long a finished task's result is kept.
        ttl, failed_ttl, partitions: the arguments of ``Clerk.queue``.
    """

    retries: Annotated[int, msgspec.Meta(ge=0, le=1000)] = 0
    retry_delay: Duration = 5.0
    result_ttl: Duration = 86400.0
    ttl: Duration = 30.0
    failed_ttl: Duration | None = None
    partitions: Annotated[int, msgspec.Meta(ge=1, le=PARTITIONS_MAX)] | None = None
    schedules: dict[str, CronSchedule] = msgspec.field(default_factory=dict)
