"""docs/reference/autodoc.inc has every public name and every method of the Clerks, and each has a docstring."""

import importlib
import inspect
import re
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest

import twisted_kv
import twisted_kv.asyncio
import twisted_kv.blocking
import twisted_kv.testing

PAGE = (Path(__file__).resolve().parents[2] / "docs" / "reference" / "autodoc.inc").read_text()
DOCUMENTED = dict(
    re.findall(r"^\.\. auto(?:class|exception):: ([\w.]+)(?:\(\))?\n(?:   :members: ?(.*)\n)?", PAGE, re.MULTILINE)
)
PACKAGES = [twisted_kv, twisted_kv.asyncio, twisted_kv.blocking]


@pytest.mark.parametrize("module", [*PACKAGES, twisted_kv.testing], ids=lambda module: module.__name__)
def test_every_public_name_is_documented(module: ModuleType) -> None:
    for name in {*module.__all__} - {"__version__"}:
        is_shared = getattr(module, name) is getattr(twisted_kv, name, None)
        assert f"{'twisted_kv' if is_shared else module.__name__}.{name}" in DOCUMENTED, name


@pytest.mark.parametrize("module", PACKAGES, ids=lambda module: module.__name__)
@pytest.mark.parametrize("name", ["Clerk", "ControllerClerk"])
def test_every_method_of_a_clerk_is_documented(module: ModuleType, name: str) -> None:
    members = vars(getattr(module, name)) | vars(getattr(twisted_kv.asyncio, name))
    methods = {method for method in members if method[0] != "_"} | {"close"}
    assert set(DOCUMENTED[f"{module.__name__}.{name}"].split(", ")) == methods


def object_of(path: str) -> Any:
    module, _, name = path.rpartition(".")
    return getattr(importlib.import_module(module), name)


@pytest.mark.parametrize("path", DOCUMENTED)
def test_every_documented_name_has_a_docstring(path: str) -> None:
    documented = object_of(path)
    assert inspect.getdoc(documented)
    for method in filter(None, DOCUMENTED[path].split(", ")):
        assert inspect.getdoc(getattr(documented, method)), method


@pytest.mark.parametrize("name", ["Clerk", "ControllerClerk"])
def test_every_argument_of_a_method_is_documented(name: str) -> None:
    """In the docstring of the method; those of all methods are described once, in the class."""
    shared = {"self", "key", "timeout"}
    for method_name in DOCUMENTED[f"twisted_kv.{name}"].split(", "):
        method = getattr(getattr(twisted_kv, name), method_name)
        text = inspect.getdoc(method) or ""
        for argument in set(inspect.signature(method).parameters) - shared:
            assert re.search(rf"\b{argument}\b", text), (method_name, argument)
