"""The names in twisted_kv, and the side effects of its import."""

import subprocess
import sys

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


def test_an_unknown_name_is_an_attribute_error():
    with pytest.raises(AttributeError, match="module 'twisted_kv' has no attribute 'Clark'"):
        twisted_kv.Clark  # noqa: B018
    with pytest.raises(ImportError):
        from twisted_kv import Clark  # noqa: F401
