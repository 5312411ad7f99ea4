"""The names in twisted_kv, and the side effects of its import."""

import inspect
import subprocess
import sys
from importlib import import_module
from typing import get_type_hints

import pytest

import twisted_kv
from twisted_kv import errors


def run(program):
    ended = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True)
    return ended.stdout.strip()


def test_every_public_name_exists():
    kinds = {name for name in errors.__all__ if name[0].isupper()}
    assert kinds | {"Clerk", "ControllerClerk", "Configuration"} <= set(twisted_kv.__all__)
    assert all(getattr(twisted_kv, name) is getattr(errors, name) for name in kinds)
    assert all(hasattr(twisted_kv, name) for name in twisted_kv.__all__)
    assert set(twisted_kv.__all__) <= set(dir(twisted_kv))


def test_every_api_has_its_own_coordination_and_the_same_other_names():
    apis = [twisted_kv, twisted_kv.asyncio, twisted_kv.blocking]
    own = {"Clerk", "ControllerClerk", "Job", "JobQueue", "Lease", "LiveDict", "Lock", "Once", "Tx", "TypedClerk"}
    own |= {"ConsumedEvent", "Consumer", "Topic", "TopicReader"}
    assert {*twisted_kv.__all__} - {"KeyWatch", "__version__"} == {*twisted_kv.asyncio.__all__} - {"Watch"}
    assert sorted(twisted_kv.asyncio.__all__) == sorted(twisted_kv.blocking.__all__)
    for name in {*twisted_kv.asyncio.__all__} - {"Watch"}:
        assert len({getattr(api, name) for api in apis}) == (3 if name in own else 1), name


@pytest.mark.slow
def test_importing_installs_no_reactor():
    program = "import sys; from twisted_kv import *; Clerk; print('twisted.internet.reactor' in sys.modules)"
    assert run(program) == "False"


@pytest.mark.slow
def test_names_are_imported_on_first_use():
    """Before that, not even Twisted."""
    program = "import sys, twisted_kv; print('twisted' in sys.modules, twisted_kv.Clerk, 'twisted' in sys.modules)"
    assert run(program) == "False <class 'twisted_kv.adapters.deferred.Clerk'> True"


@pytest.mark.slow
def test_submodules_need_no_import_of_their_own():
    """Programs written for the first release use ``twisted_kv.errors`` after ``import twisted_kv``."""
    assert run("import twisted_kv; print(twisted_kv.errors.KVError is twisted_kv.KVError)") == "True"


@pytest.mark.slow
@pytest.mark.parametrize("module", ["twisted_kv", "twisted_kv.asyncio", "twisted_kv.blocking", "twisted_kv.testing"])
def test_help_needs_no_extra(module):
    extras = "OpenSSL cryptography dask django dramatiq fsspec h2 lupa opentelemetry prometheus_client pydantic redis"
    program = (
        f"import pydoc, sys; sys.modules.update(dict.fromkeys({extras.split()})); import {module} as module;"
        "text = pydoc.plaintext.document(module);"
        "print([name for name in module.__all__ if f'class {name}(' not in text and name != '__version__'])"
    )
    assert run(program) == "[]"


@pytest.mark.slow
def test_a_real_store_does_not_import_the_simulator():
    program = "import sys; from twisted_kv.testing import RealStore; print('twisted_kv.simulation' in sys.modules)"
    assert run(program) == "False"


@pytest.mark.parametrize("suffix", ["", ".asyncio", ".blocking", ".testing"])
def test_the_annotations_of_public_methods_can_be_evaluated(suffix):
    module = import_module(f"twisted_kv{suffix}")
    for name in {*module.__all__} - {"__version__"}:
        for method_name, method in inspect.getmembers(getattr(module, name), inspect.isfunction):
            if method_name == "__init__" or not method_name.startswith("_"):
                inspect.signature(method)
                get_type_hints(method)


def test_the_hints_of_a_wrapped_method_name_the_classes_of_its_own_api():
    assert get_type_hints(twisted_kv.blocking.Clerk.lease)["return"] is twisted_kv.blocking.Lease
    assert get_type_hints(twisted_kv.asyncio.Clerk.lock)["return"] is twisted_kv.asyncio.Lock
    assert get_type_hints(twisted_kv.blocking.Clerk.scan)["return"] is twisted_kv.Scanned


def test_an_unknown_name_is_an_attribute_error():
    with pytest.raises(AttributeError, match="module 'twisted_kv' has no attribute 'Clark'"):
        twisted_kv.Clark  # noqa: B018
    with pytest.raises(ImportError):
        from twisted_kv import Clark  # noqa: F401
