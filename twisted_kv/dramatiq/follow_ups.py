"""Finds a task's follow-ups (pipeline steps, callbacks, groups, stored results), and the result that they need."""

from contextlib import suppress
from inspect import signature, unwrap
from typing import Any

import dramatiq
from dramatiq.results import Results


def has_follow_ups(broker: dramatiq.Broker, message: Any) -> bool:
    """Return whether a pipeline, a callback, a group or a reader of the result waits for a message."""
    return bool(
        message.options.get("pipe_target")
        or message.options.get("group_completion_uuid")
        or _option(broker, message, "on_success")
        or _results_middleware(broker, message)
    )


def has_foreign_middleware(broker: dramatiq.Broker) -> bool:
    """Return whether any middleware from outside Dramatiq runs after each task, since it may send messages too."""
    modules = [getattr(each.after_process_message, "__module__", None) or "" for each in broker.middleware]
    return not all(module.startswith("dramatiq.") for module in modules)


def recover_result(broker: dramatiq.Broker, message: Any) -> Any:
    """Return the result to pass to the follow-ups of a task that committed before its worker died.

    Raises:
        LookupError: the follow-ups need the result, and it was not stored.
    """
    actor, results = broker.get_actor(message.actor_name), _results_middleware(broker, message)
    if results is not None:
        with suppress(Exception):  # each backend has its own errors
            return results.backend.get_result(message)
    target = message.options.get("pipe_target")
    is_piped = target and not (target["options"].get("pipe_ignore") or actor.options.get("pipe_ignore"))
    if (is_piped or results or _option(broker, message, "on_success")) and not _is_annotated_with_none(actor.fn):
        raise LookupError(
            "the task's transaction has committed, but its worker died or lost the message, so the result is gone. "
            "Retrying this job does not run the task again: what follows it continues with None"
        )
    return None


def _option(broker: dramatiq.Broker, message: Any, name: str) -> Any:
    return message.options.get(name) or _actor_options(broker, message).get(name)


def _actor_options(broker: dramatiq.Broker, message: Any) -> dict[str, Any]:
    return getattr(broker.actors.get(message.actor_name), "options", {})


def _results_middleware(broker: dramatiq.Broker, message: Any) -> Results | None:
    """Return the Results middleware that stores a message's result, or None if the result is not stored."""
    options = _actor_options(broker, message) | message.options
    found = [each for each in broker.middleware if isinstance(each, Results)]
    return next((each for each in found if options.get("store_results", each.store_results)), None)


def _is_annotated_with_none(function: Any) -> bool:
    function = unwrap(function)
    try:
        found = signature(function.perform if isinstance(function, dramatiq.GenericActor) else function)
    except TypeError, ValueError, NameError:  # it has no signature, or its annotations cannot be evaluated
        return False
    return found.return_annotation in (None, "None")
