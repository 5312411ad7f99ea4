"""The present version reads, serves and writes data directories of the released one.

``released_make.py`` wrote them: two kv-nodes (Raft and Paxos), and a cluster that was killed while shards moved.
``stores.json`` contains what the released version printed about each.
"""

from __future__ import annotations

import base64
import json
from copy import deepcopy
from pathlib import Path
from typing import Any

import msgspec
import pytest
import pytest_twisted

from tests.upgrades.plain_pb_client import call
from tests.upgrades.released_contents import HERE, in_cluster, missing, on_disk, unpacked
from tests.upgrades.released_servers import NOBODY, served
from twisted_kv.blocking import Clerk, ControllerClerk

STORES: dict[str, Any] = json.loads((HERE / "stores.json").read_text())
OPTIONS = {"node": (), "paxos": ("--consensus", "paxos")}

pytestmark = pytest.mark.process


@pytest.mark.parametrize("name", STORES)
def test_inspect_prints_the_same_of_a_released_directory(name: str, tmp_path: Path) -> None:
    """Except for the change logs of moving shards, which the conversion drops."""
    printed = deepcopy(STORES[name]["disk"])
    for replica in [replica for folder in printed.values() for replica in folder["replicas"]]:
        replica["checked"]["rows"] -= replica["rows"].pop("ledger", 0)
    assert missing(printed, on_disk(unpacked(name, tmp_path))) == []


def test_the_directories_have_a_checkpoint_and_entries_behind_it() -> None:
    for name in OPTIONS:
        controller, group = STORES[name]["disk"]["kv"]["replicas"]
        assert all(0 < each["position"]["idx"] < each["log"]["last"] for each in (controller, group))
        assert controller["rows"].keys() == {"audit", "claim", "cluster", "configuration", "session", "users"}
        assert group["rows"].keys() == {"configuration", "copy", "key", "session", "users"}
    phases = {copy["phase"] for folder in STORES["moving"]["disk"].values() for copy in folder["replicas"][0]["copies"]}
    assert {"serving", "handing", "pulling"} <= phases


@pytest.mark.quick
@pytest.mark.parametrize("name", OPTIONS)
def test_a_released_node_is_served_and_written_to(name: str, tmp_path: Path) -> None:
    listed = STORES[name]["cluster"]
    with served(unpacked(name, tmp_path) / "kv", *OPTIONS[name]) as node:
        found = in_cluster(node.endpoint) | {"sent": listed["sent"]}
        # The node listens on another port than before, so it has readdressed its group.
        [readdressed], record = found["configurations"][len(listed["configurations"]) :], found["audit"].pop()
        del found["configurations"][-1]
        assert readdressed["groups"] == {"1": [node.endpoint]}
        assert record["change"] == f"readdress 1={node.endpoint}"
        assert missing(listed, found) == []
        assert found["keys"].keys() == listed["keys"].keys()
        with Clerk([node.endpoint]) as clerk:
            clerk.append("appended", "five")
            assert clerk.get("appended") == "onetwothreefourfive"
            assert clerk.delete("text/0") is True
            clerk.put("new", b"\xff")
            assert (clerk.get("text/0", default=None), clerk.get("new")) == (None, b"\xff")


@pytest_twisted.ensureDeferred
async def test_requests_executed_by_the_released_version_are_not_repeated(tmp_path: Path) -> None:
    """A client that got no answer sends the same bytes again after the upgrade.

    The results must be in the checkpoints; later log entries would be applied again, and so prove nothing.
    """
    store, listed = unpacked("node", tmp_path) / "kv", STORES["node"]["cluster"]
    controller, group = STORES["node"]["disk"]["kv"]["replicas"]
    assert listed["sent"]["kv_write"]["idx"] <= group["position"]["idx"]
    assert listed["sent"]["ctl_change"]["idx"] <= controller["position"]["idx"]
    sent = {verb: base64.b64decode(command["bytes"]) for verb, command in listed["sent"].items()}
    with served(store) as node:
        in_cluster(node.endpoint)  # returns when both have a leader
        answers = await call(node.endpoint, [(verb, (body,), {}) for verb, body in sent.items()])
        found = in_cluster(node.endpoint)
    written, changed = [msgspec.msgpack.decode(answer[5:]) for answer in answers]
    assert (written[0], written[2]) == ("oc", [["ok", None]])
    assert changed[0] == "cf"
    assert found["keys"]["once"] == listed["keys"]["once"] == "one"
    assert len(found["audit"]) == len(listed["audit"]) + 1  # the node's own readdress


def test_shards_that_were_moving_arrive(tmp_path: Path) -> None:
    store, listed = unpacked("moving", tmp_path), STORES["moving"]["cluster"]
    single_member = ("--node", "1", "--peer", f"1={NOBODY}")
    with served(store / "controller", *single_member, service="kv-controller") as controller:
        member = (*single_member, "--controller", controller.endpoint)
        with (
            served(store / "100", "--gid", "100", *member, service="kv-group") as source,
            served(store / "101", "--gid", "101", *member, service="kv-group") as target,
            ControllerClerk([controller.endpoint]) as admin,
        ):
            admin.readdress(100, [source.endpoint], timeout=60)
            admin.readdress(101, [target.endpoint], timeout=60)
            found = in_cluster(controller.endpoint)
            assert found["keys"] == listed["keys"]
            assert found["configurations"][-1]["shards"] == listed["configurations"][-1]["shards"]
