"""The public names that ``twisted_kv``, ``twisted_kv.asyncio`` and ``twisted_kv.blocking`` have in common."""

from twisted_kv.client.calls.transactions import Append, Delete, Enqueue, Get, Increment, Is, Publish, Put, Transacted
from twisted_kv.client.controller_clerk import Owner
from twisted_kv.client.coordination.locks import Holders
from twisted_kv.client.coordination.stored_jobs import StoredJob
from twisted_kv.client.coordination.topic_reader import TopicEvent
from twisted_kv.client.coordination.topics import TopicInfo
from twisted_kv.client.coordination.watched_changes import Change
from twisted_kv.client.quota_usage import QuotaStatus
from twisted_kv.client.typed_clerk import TypedEntry
from twisted_kv.common.entry import Entry
from twisted_kv.errors import (
    BadRequest,
    Closed,
    Conflict,
    EventsMissed,
    GroupExists,
    GroupFull,
    KeyTooLong,
    KVError,
    LeaseLost,
    LockHeld,
    NoSuchGroup,
    NoSuchShard,
    NotAuthorized,
    OutcomeUnknown,
    Overloaded,
    QuotaExceeded,
    StartRefused,
    Unavailable,
    ValueTooLarge,
    WrongType,
)
from twisted_kv.settings.credentials import Credentials
from twisted_kv.state_machine.audit import Record
from twisted_kv.state_machine.commands import Scanned
from twisted_kv.state_machine.configuration import Configuration
from twisted_kv.state_machine.controller_commands import Audited
from twisted_kv.state_machine.keys.job_names import JobCounts
from twisted_kv.state_machine.users import User, Users
from twisted_kv.transport.protocol import Iam

__all__ = [
    "Append",
    "Audited",
    "BadRequest",
    "Change",
    "Closed",
    "Configuration",
    "Conflict",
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
    "JobCounts",
    "KVError",
    "KeyTooLong",
    "LeaseLost",
    "LockHeld",
    "NoSuchGroup",
    "NoSuchShard",
    "NotAuthorized",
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
    "TopicEvent",
    "TopicInfo",
    "Transacted",
    "TypedEntry",
    "Unavailable",
    "User",
    "Users",
    "ValueTooLarge",
    "WrongType",
]
