"""Compare the docstrings of the transport and docs/other-clients/perspective-broker.md with the code.

See tests/docs/test_limits_document.py for the limits.
"""

import ast
import re
from pathlib import Path

from tests.support.programs import ROOT
from twisted_kv.client.routing.leader_monitor import CHECK_SECONDS, SUSPECT_SECONDS
from twisted_kv.common.constants import KIB, LEADER_CHANGE_POLL_SECONDS, LEADER_POLL_SECONDS, WIRE_PART_BYTES
from twisted_kv.listeners.script_api import controller_functions, group_functions
from twisted_kv.transport import chunks, protocol
from twisted_kv.transport.connection import TIMEOUTS
from twisted_kv.transport.transfers import WINDOW_BYTES_MIN

DOCS = Path(__file__).resolve().parents[2] / "docs"


def rows_of(page):
    """Return the cells of each row in the tables of a page."""
    lines = [line for line in page.splitlines() if line.startswith("|")]
    return [[cell.strip() for cell in re.split(r"(?<!\\)\|", line)[1:-1]] for line in lines]


def verbs_in(module):
    """Return the bodies of each verb, from lines ``NAME = "verb"  # request → answer``."""
    source = Path(module.__file__).read_text()
    pattern = r'^[A-Z_]+(?:: Final)? = "(?P<verb>[a-z_]+)"  # (?P<bodies>[^:\n]+)'
    return {found["verb"]: found["bodies"].strip() for found in re.finditer(pattern, source, re.MULTILINE)}


def docstring_of(module):
    """From the source, since a compiled module has none."""
    source = Path(module.__file__).with_name(f"{module.__name__.rpartition('.')[2]}.py")
    return " ".join(ast.get_docstring(ast.parse(source.read_text())).split())


def test_the_list_of_callers_has_every_verb_once():
    items = re.findall(r" - (``.+?``): ", docstring_of(protocol).partition("Called by")[2])
    listed = re.findall(r"\w+", " ".join(items))
    assert sorted(listed) == sorted(verbs_in(protocol))


def test_the_docstring_on_large_bodies_has_every_verb():
    assert set(re.findall(r"``(wire_\w+)``", docstring_of(chunks))) == verbs_in(chunks).keys()


def test_every_verb_constant_has_a_comment():
    constants = {value for name, value in vars(protocol).items() if name.isupper() and isinstance(value, str)}
    assert constants == verbs_in(protocol).keys()


def test_the_plain_functions_and_their_arguments():
    import inspect

    table = {row[0]: row[1] for row in rows_of((DOCS / "other-clients" / "perspective-broker.md").read_text())}
    for server, names in (("group", group_functions(None)), ("controller", controller_functions(None))):
        listed = dict(re.findall(r"`(\w+)\(([^)]*)\)`", table[server]))
        listed.pop("status")
        assert listed == {name: ", ".join(inspect.signature(function).parameters) for name, function in names.items()}


def test_the_numbers_in_the_text():
    assert f"parts of {WINDOW_BYTES_MIN // KIB} to {WIRE_PART_BYTES // KIB} KiB" in docstring_of(chunks)


def test_the_timing_on_the_architecture_page():
    page = " ".join((ROOT / "docs/internals/design.md").read_text().split())
    for text in (
        f"After {SUSPECT_SECONDS:g} s without a response",
        f"no confirmation arrives within {CHECK_SECONDS:g} s",
        f"knows of a leader, or after {LEADER_POLL_SECONDS:g} s",
        f"{TIMEOUTS.connect:g} s for the TCP connect",
        f"{TIMEOUTS.handshake_max:g} s for each TLS handshake or login step",
        f"stalls for {TIMEOUTS.handshake:g} s",
        f"probe for up to {LEADER_CHANGE_POLL_SECONDS:g} s",
        f"a ping after {TIMEOUTS.ping_after:g} s and is closed {TIMEOUTS.ping:g} s later",
    ):
        assert text in page
