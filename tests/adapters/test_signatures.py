"""The Deferred, asyncio and blocking clients have the same methods, with docstrings in the words of each."""

import inspect
import re
from annotationlib import Format
from typing import Any

import pytest
from twisted.internet.defer import Deferred

import twisted_kv
import twisted_kv.asyncio
import twisted_kv.blocking
from twisted_kv.adapters.blocking_client import Futures
from twisted_kv.adapters.signatures import ClerkOptions, ClientOptions, copy_signature

APIS = [
    (twisted_kv.Clerk, twisted_kv.asyncio.Clerk, "{}"),
    (twisted_kv.Clerk, twisted_kv.blocking.Clerk, "{}"),
    (twisted_kv.Clerk, Futures, "Future[{}]"),
    (twisted_kv.ControllerClerk, twisted_kv.asyncio.ControllerClerk, "{}"),
    (twisted_kv.ControllerClerk, twisted_kv.blocking.ControllerClerk, "{}"),
]


WORDS_OF_DEFERREDS = re.compile(r"\bfires?\b|\bDeferred", re.IGNORECASE)
WORDS_OF_COROUTINES = re.compile(r"\basync\b|\bawait\b")
RETURN_AT_ONCE = {"watch", "lease", "lock", "semaphore", "election"}
"""Calls that wait for no server, so that no Future is needed."""


def calls_of(clerk: Any) -> dict[str, Any]:
    """Return the public methods for programs, except close."""
    methods = inspect.getmembers(clerk, inspect.isfunction)
    public = {name: method for name, method in methods if not name.startswith("_") and name != "close"}
    kinds = ("Deferred[", "KeyIterator[", "KeyWatch", "Lock", "NewLease")
    return {
        name: method
        for name, method in public.items()
        if str(inspect.signature(method, annotation_format=Format.STRING).return_annotation).startswith(kinds)
    }


def returned_by(api: Any, annotation: str, result: str) -> str:
    """Return the annotation of a method of this API, from that of the Deferred client."""
    if annotation == "NewLease":
        return "Lease"
    if annotation.startswith("Deferred["):
        return result.format(annotation.removeprefix("Deferred[").removesuffix("]"))
    if annotation.startswith("KeyIterator["):
        items = annotation.removeprefix("KeyIterator[").removesuffix("]")
        if api is Futures:
            return f"Future[list[{items}]]"
        return f"{'AsyncIterator' if api is twisted_kv.asyncio.Clerk else 'Iterator'}[{items}]"
    return annotation.removeprefix("Key")


@pytest.mark.parametrize(("deferred_api", "api", "result"), APIS, ids=lambda one: getattr(one, "__module__", ""))
def test_every_method_exists_with_the_same_signature(deferred_api: Any, api: Any, result: str) -> None:
    calls = calls_of(deferred_api)
    assert {"get", "items", *RETURN_AT_ONCE} <= calls.keys() or {"join", "probe"} <= calls.keys()
    if api is Futures:
        assert not RETURN_AT_ONCE & set(dir(api))
        calls = {name: method for name, method in calls.items() if name not in RETURN_AT_ONCE}
    for name, method in calls.items():
        copy = getattr(api, name)
        signature = inspect.signature(method, annotation_format=Format.STRING)
        returned = returned_by(api, signature.return_annotation, result)
        assert inspect.signature(copy) == signature.replace(return_annotation=returned), name
        assert not WORDS_OF_DEFERREDS.search(copy.__doc__), name
        if "blocking" in api.__module__:
            assert not WORDS_OF_COROUTINES.search(copy.__doc__), name
        assert len(copy.__doc__.splitlines()) == len(method.__doc__.splitlines()) > 0
        assert copy.__name__ == name


@pytest.mark.parametrize("kind", ["Clerk", "ControllerClerk"])
def test_options_contains_every_keyword_argument_of_the_constructors(kind: str) -> None:
    parameters = inspect.signature(getattr(twisted_kv, kind)).parameters
    assert list(parameters)[:2] == ["controllers", "reactor"]
    assert set(list(parameters)[2:]) == set((ClerkOptions if kind == "Clerk" else ClientOptions).__annotations__)
    for module in (twisted_kv.asyncio, twisted_kv.blocking):
        [controllers, options] = inspect.signature(getattr(module, kind)).parameters.values()
        assert (controllers.name, options.kind) == ("controllers", inspect.Parameter.VAR_KEYWORD)


@pytest.mark.parametrize("module", [twisted_kv.asyncio, twisted_kv.blocking])
@pytest.mark.parametrize("kind", ["Clerk", "ControllerClerk"])
def test_the_constructor_validates_its_arguments(module: Any, kind: str) -> None:
    make = getattr(module, kind)
    with pytest.raises(twisted_kv.WrongType):
        make([7001])
    with pytest.raises(twisted_kv.BadRequest):
        make([])
    with pytest.raises(twisted_kv.BadRequest, match="above 0"):
        make(["tcp:127.0.0.1:7001"], timeout=0)
    with pytest.raises(TypeError):
        make(["tcp:127.0.0.1:7001"], unheard_of=1)


def test_name_docstring_and_signature_are_copied() -> None:
    def method(self: Any, key: str, *, timeout: float = 1.0) -> Deferred[dict[str, int]]:
        """Fires with a dict: ``async for`` is another way."""

    def call(*_: Any, **__: Any) -> None:
        pass

    dressed = copy_signature(call, method, "Future[{}]")
    assert str(inspect.signature(dressed)).endswith(
        "key: 'str', *, timeout: 'float' = 1.0) -> 'Future[dict[str, int]]'"
    )
    assert (dressed.__name__, dressed.__doc__) == ("method", "Returns a dict: ``async for`` is another way.")
