"""Turns the changes of a view into a transaction of the store."""

from collections.abc import Mapping, Sequence
from typing import Any

import msgspec
from twisted.internet.defer import Deferred
from twisted.python.failure import Failure

from twisted_kv.client.clerk import Clerk
from twisted_kv.errors import BadRequest, Conflict, ValueTooLarge
from twisted_kv.listeners.redis.execution.caches import Guesses, SizedCache, stored_bytes
from twisted_kv.listeners.redis.execution.channels import MESSAGE_TTL_MS, rows_of_messages
from twisted_kv.listeners.redis.execution.jobs import spend
from twisted_kv.listeners.redis.execution.pages import PAGE_WORK, PageChanges
from twisted_kv.listeners.redis.execution.view import Version, View
from twisted_kv.listeners.redis.settings import REDIS_SETTINGS, RedisSettings
from twisted_kv.state_machine.edits import make_edit
from twisted_kv.state_machine.key_shards import shards_of
from twisted_kv.state_machine.keys.growth import from_reserve
from twisted_kv.state_machine.keys.leases import TTL_MS_MAX
from twisted_kv.state_machine.operations import DELETE, EDIT, PUT
from twisted_kv.state_machine.redis_values.stored_keys import Item, to_stored
from twisted_kv.state_machine.redis_values.tree import TreeNode, each
from twisted_kv.state_machine.rows import Value
from twisted_kv.state_machine.transactions import (
    TRANSACT,
    TRANSACT_CROSS_SHARD,
    TRANSACTION_RESULTS,
    Condition,
    Step,
    Transaction,
    encode_in_turn,
)


class Commit:
    """A transaction that executes steps if the keys that were read still have the same versions.

    Args:
        uses_reserve: whether a full group may execute it from its reserve.
        turn: the number of the turn in which it is sent, or 0 for none.

    Attributes:
        key: a key in the shard that executes or coordinates it.
        shards: one of its keys in each of its shards, by shard.
        is_cross_shard: whether it has keys of several shards.

    Raises:
        BadRequest: it has too many steps, or is too large.
    """

    def __init__(
        self,
        versions: Mapping[str, Version],
        steps: Sequence[Step],
        shard_count: int,
        uses_reserve: bool = False,
        turn: int = 0,
        settings: RedisSettings = REDIS_SETTINGS,
    ) -> None:
        keys = [*versions, *[step.key for step in steps]]
        edited = {step.key for step in steps if step.verb == EDIT}
        if edited:  # an edit confirms a guess by itself
            versions = {key: each for key, each in versions.items() if type(each) is int or key not in edited}
        self.key, self._has_conditions = keys[0], bool(versions)
        self.shards = dict(zip(shards_of(keys, shard_count), keys, strict=True))
        self.is_cross_shard = len(self.shards) > 1
        if uses_reserve:
            steps = [from_reserve(step) for step in steps]
        elif not (versions or turn) and len(steps) == 1 and steps[0].verb in (PUT, EDIT) and not steps[0].ttl_ms:
            self._verb, self._argument = steps[0].verb, steps[0].argument  # faster
            return
        if len(steps) > (steps_max := settings.steps_max):
            raise BadRequest(f"this would change {len(steps)} keys and pages; a transaction can change {steps_max}")
        conditions = tuple([_condition(key, version) for key, version in versions.items()])
        self._verb = TRANSACT_CROSS_SHARD if self.is_cross_shard else TRANSACT
        self._argument = encoded = encode_in_turn(Transaction(conditions, tuple(steps)), turn)
        if len(encoded) > (bytes_max := settings.written_bytes_max):
            raise ValueTooLarge(f"this would write {len(encoded)} bytes; a transaction can write {bytes_max}")

    def send(self, clerk: Clerk) -> Deferred[bool]:
        """Send the transaction. Fires with whether all versions matched. The Clerk can withdraw this Deferred."""
        sent = clerk.router.begin(self._verb, self.key, self._argument, None, None)
        return sent.addCallbacks(self._has_succeeded, _on_refused)

    def _has_succeeded(self, encoded: Any) -> bool:
        return not self._has_conditions or TRANSACTION_RESULTS.decode(encoded).succeeded


def _on_refused(failure: Failure) -> bool:
    failure.trap(Conflict)  # an edit did not match the stored value
    return False


def _condition(key: str, version: Version) -> Condition:
    if isinstance(version, bytes):
        return Condition(key, "bytes", "=", data=version)
    return Condition(key, "revision", "=", max(version, 0))


def _has_groups(item: Item | None) -> bool:
    return item is not None and item.kind == "stream" and len(item.roots) > 1


class ViewChanges:
    """The steps that write the changes of a view. Raises NotRead if pages must be read to find them.

    Args:
        sender: identifies this listener in published messages.
        may_edit: whether the root of a collection is written as an edit (state_machine/edits).

    Attributes:
        size: the approximate size of the steps, in bytes.
        paged: keys that get a new generation of pages.
        abandoned: keys that leave a generation of pages behind.
        expiring: the deadline of each expiring collection that has pages, by key.
    """

    def __init__(self, view: View, sender: bytes, may_edit: bool = False) -> None:
        spend(len(view.changes) // 2)
        self._view = view
        self._may_edit = may_edit
        self._written: list[tuple[str, TreeNode, int]] = []
        self._deleted: list[str] = []
        self._stored: dict[str, Value | None] = {}
        self.steps: list[Step] = []
        self.size = 0
        self.paged: list[str] = []
        self.abandoned: list[str] = []
        self.expiring: dict[str, int] = {}
        others = []
        for key, item in view.changes.items():
            if item is None or item.roots or item.deadline or key in view.used:
                others.append(key)
            else:  # fast path for ``_add_key``, since most writes are a plain SET
                stored = self._stored[key] = to_stored(key, item)
                self._put(key, stored, 0)
        each(self._add_key, others)
        if view.messages:
            for key, data in rows_of_messages(view.messages, sender).items():
                self._put(key, data, MESSAGE_TTL_MS)

    def remember(self, cache: SizedCache[TreeNode], guesses: Guesses) -> None:
        """Update the caches after the steps have been executed."""
        guesses.remember(self._view, self._stored)
        for key in self._deleted:
            cache.remove(key)
        for key, node, size in self._written:
            cache.add(key, node, size)

    def _add_key(self, key: str) -> None:
        view = self._view
        item: Item | None = view.changes[key]
        old = view.found[key][1] if key in view.used else None
        if item is not None and item.roots:
            item = self._add_pages(key, PageChanges(view, key, old, item))
        elif old is not None and old.pages:
            self.abandoned.append(key)
        stored = self._stored[key] = None if item is None else to_stored(key, item)
        if item is not None and stored is not None:
            if self._may_edit and item.roots and old is not None and old.roots and old.deadline == item.deadline:
                before = stored_bytes(view, key) or b""
                if type(stored) is bytes and max(len(before), len(stored)) <= view.settings.edited_bytes_max:
                    spend(PAGE_WORK)
                    self._put(key, make_edit(before, stored), 0, EDIT)
                    return
            if item.kind == "stream" and len(item.roots) == 1 and (key not in view.used or _has_groups(old)):
                self.steps.append(Step(DELETE, key))  # state_machine/replay/old_listeners
            ttl_ms = item.deadline and item.deadline - view.now + 1
            self._put(key, stored, ttl_ms if ttl_ms <= TTL_MS_MAX else 0)
        elif old is None and key in view.transient and not any(key in each.blocked.keys for each in view.served):
            # This ends a WATCH. It is omitted for a member that goes straight to a waiter, which then needs no write.
            self.steps += [Step(PUT, key, ""), Step(DELETE, key)]
        elif old is not None or key not in view.used:
            self.steps.append(Step(DELETE, key))

    def _add_pages(self, key: str, pages: PageChanges) -> Item:
        for page, node in pages.written.items():
            data = msgspec.msgpack.encode(node)
            self._put(page, data, 0)
            self._written.append((page, node, len(data)))
        self.steps += [Step(DELETE, page) for page in pages.deleted]
        self._deleted += pages.deleted
        if pages.is_copy and pages.written:
            self.paged.append(key)
        if pages.leaves_pages:
            self.abandoned.append(key)
        if pages.item.pages and pages.item.deadline:
            self.expiring[key] = pages.item.deadline
        return pages.item

    def _put(self, key: str, value: str | bytes, ttl_ms: int, verb: str = PUT) -> None:
        self.size += len(key) + len(value)
        if isinstance(value, str):
            self.steps.append(Step(verb, key, value, None, ttl_ms))
        else:
            self.steps.append(Step(verb, key, None, value, ttl_ms))
