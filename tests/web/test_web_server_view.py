from pathlib import Path
from typing import Any

from twisted_kv.web.server_view import MemberView


def test_a_view_follows_the_members() -> None:
    member: Any = None
    endpoints = {1: "a", 2: "b"}
    view = MemberView("group", 100, 2, member, Path(), endpoints)
    assert view.peers == {1: "a"}
    endpoints[3] = "c"
    assert view.peers == {1: "a", 3: "c"}
