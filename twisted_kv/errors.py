"""The errors of the public API. Each indicates whether the operation took effect and whether a retry can help.

Class names are part of the protocol: a server sends the name, and ``by_name`` returns the matching exception.
"""

import json
import re
from enum import Enum
from typing import ClassVar, Final

from twisted_kv.common.constants import VALUE_BYTES_CEILING
from twisted_kv.common.entry import Entry

__all__ = [
    "BadRequest",
    "Closed",
    "Conflict",
    "EventsMissed",
    "GroupExists",
    "GroupFull",
    "KVError",
    "KeyTooLong",
    "LeaseLost",
    "LockHeld",
    "NoSuchGroup",
    "NoSuchShard",
    "NotAuthorized",
    "OutcomeUnknown",
    "Overloaded",
    "QuotaExceeded",
    "StartRefused",
    "Unavailable",
    "ValueTooLarge",
    "WrongType",
    "by_name",
]


class Reason(Enum):
    """The cause of a failure, for cases where this package must distinguish errors of the same class.

    Errors cross the network as a class name and a text, so each reason is a phrase that the text contains. Only
    ``reasons_in`` searches for these phrases. They must never change, because other versions send them, search for
    them, and have stored them in sessions.

    This is not a list of all texts that are parsed. For example, ``by_name`` recognizes a full group, and
    ``state_machine/commit_commands`` has the phrases of aborted transactions.
    """

    OLD_SERVERS = "not every server of the group has a version that knows this call; it works when all are upgraded"
    UNKNOWN_NAME = "there is no remote name"  # also from a server of another kind
    ADDRESS_IN_USE = "is the address of another member"
    NUMBER_IN_USE = "there is a lease with this number already"
    ANOTHER_OWNER = "this lease belongs to another user"
    RESULTS_TOO_LARGE = f"the results have more than {VALUE_BYTES_CEILING} bytes"
    UNREACHABLE = "cannot be reached"
    UNKNOWN_COMMAND = "Invalid value"  # written by msgspec, for a tag that it does not know
    CERTIFICATE = "certificate"  # in all texts about a rejected certificate, including OpenSSL's


def reasons_in(text: str) -> list[Reason]:
    """Return all reasons in the text of an error, in the order of their definition.

    >>> [reason.name for reason in reasons_in("node 2 cannot be reached: certificate verify failed")]
    ['UNREACHABLE', 'CERTIFICATE']
    """
    return [reason for reason in Reason if reason.value in text]


def reason_in(text: str) -> Reason | None:
    """Return the first reason in an error message, or None. The message may quote another error.

    >>> reason_in("node 2 rejected it: there is no remote name ctl_query").name
    'UNKNOWN_NAME'
    """
    return next(iter(reasons_in(text)), None)


def reason_of(error: BaseException) -> Reason | None:
    """Return why a request was not executed, or None if the error has no reason or the outcome is unknown."""
    return None if isinstance(error, OutcomeUnknown) else reason_in(str(error))


class KVError(Exception):
    """The base class for all twisted-kv errors.

    Attributes:
        definite: True if the operation did not take effect and never will.
        retryable: True if the same call may succeed later.
    """

    definite: ClassVar[bool] = True
    retryable: ClassVar[bool] = False

    @property
    def text(self) -> str:
        """A one-line description of the error, without the class name."""
        return str(self.args[0]) if self.args else ""

    def described(self) -> str:
        """Return the text that plain Perspective Broker clients receive.

        >>> Unavailable("no leader answered within 10 s").described()
        'Unavailable: no leader answered within 10 s; definite; retryable'
        """
        outcome = "definite" if self.definite else "unknown"
        again = "retryable" if self.retryable else "final"
        return f"{type(self).__name__}: {self.text}; {outcome}; {again}"


class OutcomeUnknown(KVError):
    """No response arrived for a write that may have reached a log. It may take effect, or have done so, at most once.

    Retry the write only if it is idempotent. ``get`` never raises this error.
    """

    definite = False


class Unavailable(KVError):
    """No server executed the request within the timeout. The same call may succeed later."""

    retryable = True


class Closed(Unavailable):
    """The client or watch is closed. This call did not take effect, and no later call can succeed."""

    retryable = False


class LockHeld(Unavailable):
    """The wait for a lock timed out, and the store confirmed that other clients hold it or are ahead in line."""


FULL_TEXT: Final = (
    "group {gid} is full: its data have reached what its servers can hold within their memory limit of {mib} MiB and "
    "the memory that is really free. Delete keys, add a group or a host, or give the servers more memory "
    "(--memory-max)"
)
"""The error message for a full group. It is stored in sessions, so it must never change."""
DISK_LIMIT_BYTES: Final = 1
"""Logged in place of the memory limit when a group is short of disk space. No server has such a memory limit."""
DISK_FULL_TEXT: Final = (
    "group {gid} is full: its servers' disks are almost out of space. Delete keys, free up disk space, or add a group "
    "or a host"
)
"""The message that clients show instead of a FULL_TEXT whose limit is DISK_LIMIT_BYTES."""
USAGE_ADVICE: Final = "; twisted-kv usage shows the largest prefixes"
"""Clients append this to FULL_TEXT."""
QUOTA_TEXT: Final = (
    "group {gid} is full: quota {name} has reached its limit of {bytes:,} bytes, so keys that start with {prefix} "
    "cannot grow. Delete keys, or raise the limit with twisted-kv quota set"
)
"""The error message for an exhausted quota. It is stored in sessions, and older clients take it for a FULL_TEXT."""
_FULL: Final = re.compile(r"group (\d+) is full: ")
_QUOTA: Final = re.compile(r"quota (\S+) has reached ")
_SCOPE: Final = re.compile(r'keys that start with ("(?:[^"\\]|\\.)*")')


class GroupFull(Unavailable):
    """The write was not executed because the key's group does not have enough memory or disk space left.

    Reads and deletions still work. The same call will succeed once the group has room again.
    """

    @property
    def gid(self) -> int:
        """The ID of the full group."""
        found = _FULL.match(self.text)
        return int(found[1]) if found else 0


class QuotaExceeded(GroupFull):
    """The write was not executed because it would add data to a quota that has reached its limit.

    Reads, deletions, locks and workers still work. A quota spans all groups, so ``gid`` is 0.

    Attributes:
        prefix: a prefix of the rejected key. All keys that start with it belong to the quota.
    """

    prefix = ""

    @property
    def quota(self) -> str:
        """The name of the quota."""
        found = _QUOTA.match(self.text)
        return found[1] if found else ""


class Overloaded(KVError):
    """The request was not executed because too many requests are waiting.

    Attributes:
        retry_after: the number of seconds to wait before retrying.
    """

    retryable = True

    def __init__(self, text: str = "the server has no room for more requests", retry_after: float = 0.1) -> None:
        super().__init__(text)
        self.retry_after = retry_after


class NotAuthorized(KVError):
    """The client is unknown or does not have a required permission. An administrator can grant it."""


class BadRequest(KVError):
    """The request is invalid and was not executed."""


class KeyTooLong(BadRequest):
    """The key is empty, or longer than 4,096 bytes of UTF-8."""


class ValueTooLarge(BadRequest):
    """The value, or the result of an append, exceeds the cluster's size limit."""


class WrongType(BadRequest):
    """A key is not text, a value is neither text nor bytes, or an append mixes text and bytes."""


class NoSuchGroup(BadRequest):
    """The group is not in the latest configuration."""


class NoSuchShard(BadRequest):
    """The shard number or configuration number is out of range."""


class GroupExists(BadRequest):
    """The gid is already in use by a group with different servers."""


class Conflict(KVError):
    """The write's condition did not hold, so nothing was written.

    Attributes:
        entry: the key's current Entry. None if the key does not exist, or if the error was rebuilt from its name alone.
    """

    def __init__(self, text: str = "the condition does not hold", entry: Entry | None = None) -> None:
        super().__init__(text)
        self.entry = entry


class LeaseLost(KVError):
    """A lease, lock or job has expired or was taken away. The write that raises this error had no effect."""


class EventsMissed(KVError):
    """A reader cannot continue, because its next event is no longer kept, or the topic was deleted or restored."""


class StartRefused(KVError):
    """A server cannot start with this directory or these options, and changed nothing. Clients never see this error."""


LEAVE_OUT_ADVICE: Final = "leave it out"
"""The advice appended to the description of a directory that a recovery cannot use."""
MOVE_AWAY_ADVICE: Final = "move the whole directory away"
"""The advice appended to the description of a damaged directory. A host and ``recover`` substitute their own."""
START_AGAIN_ADVICE: Final = "Start the server again"
"""The advice appended to the description of diverged data. A host substitutes its own."""
REPLACE_DIRECTORY_ADVICE: Final = (
    "if the other members are a majority, start the server with an empty directory, and it receives the data from "
    "them. Otherwise recover the group, or restore a backup"
)
"""What to do after a damaged directory was moved away."""


def _all_kinds(root: type[KVError]) -> dict[str, type[KVError]]:
    kinds = {root.__name__: root}
    for kind in root.__subclasses__():
        kinds.update(_all_kinds(kind))
    return kinds


_BY_NAME = _all_kinds(KVError)


def by_name(name: str, text: str) -> KVError:
    """Return the error with this class name. An unknown name, from a newer server, gives a plain KVError.

    >>> by_name("KeyTooLong", "5000 bytes")
    KeyTooLong('5000 bytes')
    """
    if name == "Unavailable" and (full := _FULL.match(text)):  # servers send the name that older clients know
        if _QUOTA.match(text, full.end()) and (scope := _SCOPE.search(text)):
            # The prefix is not shown: if another quota is nested in this one, it is a fragment of the key.
            exceeded = QuotaExceeded(text[full.end() :].replace(scope[0], "its keys"))
            exceeded.prefix = json.loads(scope[1])
            return exceeded
        if text.startswith(FULL_TEXT.format(gid=full[1], mib=DISK_LIMIT_BYTES >> 20)):
            text = DISK_FULL_TEXT.format(gid=full[1])
        return GroupFull(text if USAGE_ADVICE in text else text + USAGE_ADVICE)
    return _BY_NAME.get(name, KVError)(text)


class CommandRefused(Exception):
    """A command was refused, with a one-line reason; nothing was changed."""


class UnusableDirectory(CommandRefused):
    """A recovery cannot use one of the directories of a group, but it may succeed with the others.

    Attributes:
        problem: what is wrong with it, without the advice.
    """

    def __init__(self, problem: str, advice: str) -> None:
        super().__init__(f"{problem}: {advice}; nothing was changed")
        self.problem = problem
