"""Runs commands while groups are full (docs/operate/memory.md). Only commands that add data fail, with OOM.

The store refuses a transaction that needs more memory. However, many commands share a transaction, and even removing a
member can enlarge a page. After a refusal, each command is therefore judged by its effect on the view, and the changes
of the accepted commands are written from the group's reserve.

Commands that remove or move members or change a TTL still succeed, as do consumer group commands. As in Redis, ``SET
NX`` is refused. So is a ``SET`` that gives a key its first TTL, unless the value gets shorter.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import Any

from twisted_kv.errors import GroupFull
from twisted_kv.listeners.redis.execution.jobs import QueuedCommand, run_all
from twisted_kv.listeners.redis.execution.returned_pops import undo_pop
from twisted_kv.listeners.redis.execution.view import View
from twisted_kv.listeners.redis.replies import Reply, translated
from twisted_kv.state_machine.redis_values.stored_keys import Item


async def run_without_growth(
    view: View,
    jobs: Sequence[QueuedCommand],
    refusal_for: Callable[[str], GroupFull | None],
    on_filled: Callable[[View], Any] | None,
    replies: list[Reply],
) -> None:
    """Run jobs like ``run_all``, but undo any that adds data to a key for which ``refusal_for`` returns an error."""
    for job in jobs:
        before, message_count = {**view.changes}, len(view.messages)
        (reply,) = await run_all(view, [job])
        changed = [key for key, item in view.changes.items() if key not in before or before[key] is not item]
        refusals = {key: refusal for key in changed if (refusal := refusal_for(key)) is not None}
        if job.run is not undo_pop and _adds_data(
            [(_former(view, before, key), view.changes[key]) for key in refusals]
        ):
            view.changes, view.filled, reply = before, {}, translated(next(iter(refusals.values())))
            del view.messages[message_count:]
        elif view.filled and on_filled is not None:
            await on_filled(view)
        replies.append(reply)


def _former(view: View, before: Mapping[str, Item | None], key: str) -> Item | None:
    """Return the value of a key before a job. A key that was written without a read counts as new."""
    return before[key] if key in before else view.found[key][1] if key in view.found else None


def _adds_data(changes: Sequence[tuple[Item | None, Item | None]]) -> bool:
    """Return whether these (old, new) value pairs add data, rather than only remove, move or renew it.

    A member's size is unknown without its page, so a collection may change only if some key loses members. Only the
    first tree counts, so that consumer groups can drain a stream.
    """
    added = [_count(new) - _count(old) for old, new in changes]
    if sum(added) > 0 or sum([_string_bytes(new) - _string_bytes(old) for old, new in changes]) > 0:
        return True
    is_rewritten = any(new is not None and new.roots[:1] != (old.roots[:1] if old else ()) for old, new in changes)
    return is_rewritten and min(added) >= 0


def _count(item: Item | None) -> int:
    return 0 if item is None else item.roots[0].size if item.roots else 1


def _string_bytes(item: Item | None) -> int:
    return 0 if item is None or item.roots else len(item.value)
