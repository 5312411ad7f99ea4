"""A sharded, replicated, linearizable key/value store built on Twisted.

This module provides the clients for Twisted programs, whose calls return Deferreds. ``twisted_kv.asyncio`` and
``twisted_kv.blocking`` provide the same clients for other programs. For examples, see docs/programming/clients.md.
"""

import warnings
from importlib import import_module
from importlib.util import find_spec
from typing import Any

from twisted_kv._version import __version__, is_compiled
lazy from twisted_kv.adapters.deferred import Clerk, ControllerClerk
lazy from twisted_kv.adapters.shared_names import (
    Append,
    Audited,
    BadRequest,
    Change,
    Closed,
    Configuration,
    Conflict,
    Credentials,
    Delete,
    Enqueue,
    Entry,
    EventsMissed,
    Get,
    GroupExists,
    GroupFull,
    Holders,
    Iam,
    Increment,
    Is,
    JobCounts,
    KeyTooLong,
    KVError,
    LeaseLost,
    LockHeld,
    NoSuchGroup,
    NoSuchShard,
    NotAuthorized,
    OutcomeUnknown,
    Overloaded,
    Owner,
    Publish,
    Put,
    QuotaExceeded,
    QuotaStatus,
    Record,
    Scanned,
    StartRefused,
    StoredJob,
    TopicEvent,
    TopicInfo,
    Transacted,
    TypedEntry,
    Unavailable,
    User,
    Users,
    ValueTooLarge,
    WrongType,
)
lazy from twisted_kv.client.calls.leases import Lease
lazy from twisted_kv.client.calls.optimistic import Tx
lazy from twisted_kv.client.coordination.job_queue import Job, JobQueue
lazy from twisted_kv.client.coordination.live_dict import LiveDict
lazy from twisted_kv.client.coordination.locks import Lock
lazy from twisted_kv.client.coordination.once import Once
lazy from twisted_kv.client.coordination.topic_consumer import ConsumedEvent, Consumer
lazy from twisted_kv.client.coordination.topic_reader import TopicReader
lazy from twisted_kv.client.coordination.topics import Topic
lazy from twisted_kv.client.coordination.watches import KeyWatch
lazy from twisted_kv.client.typed_clerk import TypedClerk

__all__ = [
    "Append",
    "Audited",
    "BadRequest",
    "Change",
    "Clerk",
    "Closed",
    "Configuration",
    "Conflict",
    "ConsumedEvent",
    "Consumer",
    "ControllerClerk",
    "Credentials",
    "Delete",
    "Enqueue",
    "Entry",
    "EventsMissed",
    "Get",
    "GroupExists",
    "GroupFull",
    "Holders",
    "Iam",
    "Increment",
    "Is",
    "Job",
    "JobCounts",
    "JobQueue",
    "KVError",
    "KeyTooLong",
    "KeyWatch",
    "Lease",
    "LeaseLost",
    "LiveDict",
    "Lock",
    "LockHeld",
    "NoSuchGroup",
    "NoSuchShard",
    "NotAuthorized",
    "Once",
    "OutcomeUnknown",
    "Overloaded",
    "Owner",
    "Publish",
    "Put",
    "QuotaExceeded",
    "QuotaStatus",
    "Record",
    "Scanned",
    "StartRefused",
    "StoredJob",
    "Topic",
    "TopicEvent",
    "TopicInfo",
    "TopicReader",
    "Transacted",
    "Tx",
    "TypedClerk",
    "TypedEntry",
    "Unavailable",
    "User",
    "Users",
    "ValueTooLarge",
    "WrongType",
    "__version__",
]

if is_compiled():
    # mypyc's coroutines use this form. If warnings are errors, this one would replace every cancellation.
    warnings.filterwarnings("ignore", r"the \(type, exc, tb\) signature of throw", DeprecationWarning, "twisted")


def __getattr__(name: str) -> Any:
    """Import a submodule on first use. Lazy imports would make ``help`` import them all, and some need an extra."""
    if find_spec(f"{__name__}.{name}") is None:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return import_module(f"{__name__}.{name}")
