"""MemberParts for the test of a class that uses only some of them."""

from dataclasses import MISSING, fields
from types import SimpleNamespace

from twisted_kv.replica.member_parts import MemberParts


def some_parts(log=None, data=None, **given):
    """Return the parts of node 1 of group 7 with these stores and fields; the others are None or their default."""
    required = [each.name for each in fields(MemberParts) if each.default is each.default_factory is MISSING]
    member = {"kind": "group", "gid": 7, "node": 1, "directory": SimpleNamespace(log=log, data=data)}
    return MemberParts(**dict.fromkeys(required) | member | given)
