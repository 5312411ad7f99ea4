"""The process's CPU time, memory, file descriptors and start time, under the standard Prometheus names.

Read from ``/proc/self`` and the operating system only. The collector of prometheus-client returns nothing where
``/proc/stat`` is hidden, as in the systemd units of docs/deploy (``ProcSubset=pid``).
"""

import os
import resource
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

PROC: Final = Path("/proc/self")
# Field positions in /proc/self/stat, counted from the state field after the program name (proc_pid_stat(5)).
_STARTED, _VIRTUAL_BYTES, _RESIDENT_PAGES = 19, 20, 21


class ProcessMetrics(Collector):
    """Collects the process metrics at each scrape, omitting any that the system does not provide.

    Args:
        proc: this process's directory in /proc.
    """

    def __init__(self, proc: Path = PROC) -> None:
        self._proc = proc
        self._started: float | None = None
        with suppress(OSError, AttributeError):  # neither exists outside Linux
            since_boot = int(self._stat()[_STARTED]) / os.sysconf("SC_CLK_TCK")
            self._started = time.time() - time.clock_gettime(time.CLOCK_BOOTTIME) + since_boot

    def collect(self) -> Iterator[Metric]:
        used = resource.getrusage(resource.RUSAGE_SELF)
        cpu = used.ru_utime + used.ru_stime
        yield CounterMetricFamily("process_cpu_seconds_total", "CPU time of the process.", value=cpu)
        with suppress(OSError):
            stat = self._stat()
            virtual, resident = int(stat[_VIRTUAL_BYTES]), int(stat[_RESIDENT_PAGES]) * resource.getpagesize()
            yield GaugeMetricFamily("process_virtual_memory_bytes", "Virtual memory.", value=virtual)
            yield GaugeMetricFamily("process_resident_memory_bytes", "Memory in use.", value=resident)
        with suppress(OSError):
            open_now = len(os.listdir(self._proc / "fd"))
            yield GaugeMetricFamily("process_open_fds", "Open file descriptors.", value=open_now)
        limit = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
        yield GaugeMetricFamily("process_max_fds", "File descriptors that may be open.", value=limit)
        if self._started is not None:
            text = "When the process started, in seconds since 1970."
            yield GaugeMetricFamily("process_start_time_seconds", text, value=self._started)

    def _stat(self) -> list[bytes]:
        return (self._proc / "stat").read_bytes().rpartition(b")")[2].split()
