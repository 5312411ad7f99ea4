"""Reports groups whose keys have an older format. No shard moves between such a group and an upgraded one."""

from typing import Final

from twisted.logger import Logger

from twisted_kv.state_machine.move_commands import OTHER_FORMAT

_log: Final = Logger("twisted_kv.replica.old_owners.OlderGroups")


class OlderGroups:
    """Logs, once per group, that no shards can move to or from the group because it has a different format."""

    def __init__(self) -> None:
        self._logged: set[int] = set()

    def report(self, gid: int) -> str:
        """Log the problem if it is new, and return the error message."""
        reason = OTHER_FORMAT.format(gid)
        if gid not in self._logged:
            self._logged.add(gid)
            _log.warn("Shards wait: {reason}", event="older_group", gid=gid, reason=reason)
        return reason
