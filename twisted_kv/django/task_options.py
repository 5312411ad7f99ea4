"""The OPTIONS of a task backend, including its cron schedules, and the options of a single task."""

from collections.abc import Iterator
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Annotated, Any, Final, Self
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

import msgspec
from cronsim import CronSim, CronSimError
from django.conf import settings
from django.tasks import Task
from django.tasks.exceptions import InvalidTask

from twisted_kv.django.connection import SettingsGroup
from twisted_kv.state_machine.keys.job_partitions import PARTITIONS_MAX

Duration = Annotated[float, msgspec.Meta(gt=0, le=10 * 365 * 86400)]
RetryCount = Annotated[int, msgspec.Meta(ge=0, le=1000)]
_OPTIONS_OF_TASKS: Final = {"retries": RetryCount, "retry_delay": Duration, "time_limit": Duration}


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
    def rule(self) -> str:
        """The text that determines the due times."""
        return f"{self.cron} {self.zone_name}"

    @property
    def zone_name(self) -> str:
        """The name of the time zone in which the expression is evaluated."""
        return self.time_zone or settings.TIME_ZONE or "UTC"

    def next_after(self, time: float) -> float:
        """Return the first due time after ``time``, or infinity if there is none. Both are Unix times."""
        # During a repeated hour, cronsim can return a time in the hour's first pass, which is in the past.
        return next((due for due in self._times_from(time) if due > time), float("inf"))

    def _times_from(self, time: float) -> Iterator[float]:
        """Yield the due times from the minute that contains ``time``.

        At daylight saving changes, cronsim follows Debian's cron: a fixed time runs once, even if it is skipped or
        repeated, and a wildcard minute or hour runs whenever the local time matches. It does so only for five fields,
        so the seconds are added here.
        """
        start = datetime.fromtimestamp(time - 60, ZoneInfo(self.zone_name))
        seconds = sorted(CronSim(self.cron, start).seconds)
        for minute in CronSim(" ".join(self.cron.split()[-5:]), start):
            yield from (minute.timestamp() + second for second in seconds)


class TaskOptions(SettingsGroup, frozen=True):
    """A task backend's options. Times are in seconds.

    Attributes:
        retries: how often a task that raises an exception is retried.
        retry_delay: the delay before the first retry. It doubles with each attempt.
        time_limit: how long an attempt may take.
        result_ttl: how long a finished task's result is kept.
        ttl, failed_ttl, partitions: the arguments of ``Clerk.queue``.
    """

    retries: RetryCount = 0
    retry_delay: Duration = 5.0
    time_limit: Duration | None = None
    result_ttl: Duration = 86400.0
    ttl: Duration = 30.0
    failed_ttl: Duration | None = None
    partitions: Annotated[int, msgspec.Meta(ge=1, le=PARTITIONS_MAX)] | None = None
    schedules: dict[str, CronSchedule] = msgspec.field(default_factory=dict)

    def of_task(self, task: Any) -> Self:
        """Return these options, overridden by the task's own."""
        return msgspec.structs.replace(self, **task.own_options()) if isinstance(task, TaskWithOptions) else self


@dataclass(frozen=True, slots=True, kw_only=True)
class TaskWithOptions(Task):
    """A task that can override its backend's options: ``@task(retries=3, time_limit=60)``."""

    retries: int | None = None
    retry_delay: float | timedelta | None = None
    time_limit: float | timedelta | None = None

    def __post_init__(self) -> None:
        super().__post_init__()
        self.own_options()

    def own_options(self) -> dict[str, Any]:
        """Return the options that the task sets. Raises InvalidTask if one is invalid."""
        options: dict[str, Any] = {}
        for name, kind in _OPTIONS_OF_TASKS.items():
            if (value := getattr(self, name)) is not None:
                try:
                    options[name] = msgspec.convert(
                        value.total_seconds() if isinstance(value, timedelta) else value, kind
                    )
                except msgspec.ValidationError as error:
                    raise InvalidTask(f"The {name} of {self.module_path} is invalid: {error}") from None
        return options
