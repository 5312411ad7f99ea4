"""Reports groups whose keys have an older format. No shard moves between such a group and an upgraded one."""

from __future__ import annotations

from typing import Final

from twisted.logger import Logger

from twisted_kv.state_machine.move_commands import OTHER_FORMAT

_log: Final = Logger("twisted_kv.replica.old_owners.OlderGroups")


class OlderGroups:
    """Logs once for each group that no shards move to or from it, because it has another format."""

    def __init__(self) -> None:
        self._logged: set[int] = set()

    def report(self, gid: int) -> str:
        """Return the reason for a refusal."""
        reason = OTHER_FORMAT.format(gid)
        if gid not in self._logged:
            self._logged.add(gid)
            _log.warn("Shards wait: {reason}", event="older_group", gid=gid, reason=reason)
        return reason
