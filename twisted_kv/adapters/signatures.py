"""Gives the methods of the asyncio and blocking clients the names, docstrings and signatures of the Deferred client.

The wrapper classes only name each method. Type checkers see its parameters through ParamSpec; ``help`` and the API page
see what this module copies. The docstrings describe Deferreds, so their words are adapted to the API.
"""

import inspect
import os
from annotationlib import Format, ForwardRef, get_annotations
from collections.abc import Callable
from typing import Any, Final, TypedDict, TypeVar

from twisted_kv.settings.credentials import Credentials

F = TypeVar("F", bound=Callable[..., Any])

RETURNS: Final = (("Fires with", "Returns"), ("Fire with", "Return"))
BLOCKS: Final = (("async for ", "for "), ("async with ", "with "), ("await ", ""))


class ClientOptions(TypedDict, total=False):
    """Keyword arguments of every client besides its controllers, as in twisted_kv."""

    credentials: Credentials | str | os.PathLike[str] | None
    timeout: float
    test_store: bool


class ClerkOptions(ClientOptions, total=False):
    """Keyword arguments of a Clerk."""

    follow_any_cluster: bool


def copied_from(method: Callable[..., Any], result: str = "{}") -> Callable[[F], F]:
    """Return a decorator that calls ``copy_signature``."""
    return lambda call: copy_signature(call, method, result)


def copy_signature(call: F, method: Callable[..., Any], result: str = "{}") -> F:
    """Copy name, adapted docstring and signature of a method of the Deferred client to ``call``, and return ``call``.

    Args:
        result: return type of ``call``, with ``{}`` for the type of a Deferred's result or an iterator's items.
    """
    texts = get_annotations(method, format=Format.STRING)  # not from the signature, which Sphinx replaces
    returned = texts["return"]
    kind, _, inner = returned.removesuffix("]").partition("[")
    returns = result.format(inner if kind in ("Deferred", "KeyIterator") else returned.replace("NewLease", "Lease"))
    call.__name__, call.__qualname__ = method.__name__, method.__qualname__
    call.__doc__ = method.__doc__ or ""
    for before, after in (*RETURNS, *(BLOCKS if "blocking" in call.__module__ else ())):
        call.__doc__ = call.__doc__.replace(before, after)
    texts["return"] = returns
    # ``get_type_hints`` looks a name up in the module of ``call`` first, and then in the Deferred client's module.
    call.__annotations__ = {name: ForwardRef(text, module=method.__module__) for name, text in texts.items()}
    parameters = inspect.signature(method).parameters.values()
    described = [each.replace(annotation=texts.get(each.name, each.empty)) for each in parameters]
    call.__signature__ = inspect.Signature(described, return_annotation=returns)  # type: ignore[attr-defined]
    return call
