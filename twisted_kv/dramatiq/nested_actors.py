"""Detects an actor that a task calls as a function. Such an actor must not finish the task's message."""

import sys
from collections.abc import Callable, Iterator
from contextvars import ContextVar
from functools import wraps
from inspect import CO_COROUTINE, unwrap
from types import FrameType
from typing import Any, Final

import dramatiq

depth: Final = ContextVar("twisted_kv.dramatiq.depth", default=0)
"""The nesting depth of the actor calls made through ``Actor.fn``."""


def counting_depth(function: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap an actor's function so that calls increment ``depth``. A function is never wrapped twice."""

    @wraps(function)
    def call(*args: Any, **kwargs: Any) -> Any:
        token = depth.set(depth.get() + 1)
        try:
            return function(*args, **kwargs)
        finally:
            depth.reset(token)

    return function if getattr(function, "__code__", None) is getattr(call, "__code__", ()) else call


def is_in_nested_actor(broker: dramatiq.Broker, actor_name: str) -> bool:
    """Return whether the current code runs in an actor that the task ``actor_name`` called as a function.

    A GenericActor and an actor of Flask-Dramatiq bypass ``Actor.fn`` when they are called, and so does a coroutine that
    awaits the function of an async actor. Only the stack shows these calls.
    """
    if depth.get() > 1:
        return True
    own_calls = 0
    for frame in _stack():
        code = frame.f_code
        if code.co_flags & CO_COROUTINE and _is_of_other_actor(frame, broker, actor_name):
            return True
        if code.co_name in ("__call__", "perform") and (actor := _actor_behind(frame)) is not None:
            # A task begins with one such call if its actor is a GenericActor, and otherwise with none.
            own_calls += code is dramatiq.GenericActor.__call__.__code__
            if actor.actor_name != actor_name or own_calls > 1 or not isinstance(_self(frame), dramatiq.GenericActor):
                return True
    return False


def _stack() -> Iterator[FrameType]:
    frame: FrameType | None = sys._getframe()
    while frame is not None:
        yield frame
        frame = frame.f_back


def _self(frame: FrameType) -> object:
    return frame.f_locals.get("self")


def _actor_behind(frame: FrameType) -> dramatiq.Actor[Any, Any] | None:
    """Return the actor of a frame whose ``self`` is a GenericActor, or a lazy actor of Flask-Dramatiq."""
    attributes = getattr(_self(frame), "__dict__", {})
    actor = attributes.get("__actor__") or ("fn" in attributes and attributes.get("actor"))
    return actor if isinstance(actor, dramatiq.Actor) else None


def _is_of_other_actor(frame: FrameType, broker: dramatiq.Broker, actor_name: str) -> bool:
    codes = {name: getattr(unwrap(actor.fn), "__code__", None) for name, actor in [*broker.actors.items()]}
    return frame.f_code is not codes.get(actor_name) and any(frame.f_code is code for code in codes.values())
