"""Turns the problems in a status report into messages of one line each."""

from __future__ import annotations

from collections.abc import Container, Mapping, Sequence
from typing import Any, Final

from twisted_kv.cluster_status import availability, removed_groups
from twisted_kv.cluster_status.fields import is_ready_spare
from twisted_kv.cluster_status.number_ranges import format_ranges
from twisted_kv.state_machine.configuration import NO_GROUP
from twisted_kv.state_machine.controller.config_changes import lost_configurations_text

OPTIONAL_FIELDS: Final = (
    *(
        "unconfirmed",
        "other_controllers",
        "foreign",
        "left",
        "strangers",
        "not_joined",
        "ahead",
        "unserved",
        "missing_addresses",
        "moved",
        "without_room",
        "ownerless",
        "gone",
        "joining",
        "spares",
        "alone",
        "cut_off",
        "certificates",
        "unreached",
        "survives",
    ),
)
"""Fields of a report that are present only if they are not empty."""
CUT_OFF: Final = "reaches no controller, so it follows no changes and notices no older copies: see its --controller"
UNCONFIRMED: Final = "the newest configuration is unknown until the controllers have a leader"


def warning_lines(found: Mapping[str, Any], silent: Container[int]) -> list[str]:
    """Return all messages.

    Args:
        found: the fields ``unreachable`` and ``OPTIONAL_FIELDS`` of a report.
        silent: gids of groups of which no server answers.
    """
    return [
        *([UNCONFIRMED] if found.get("unconfirmed") else []),
        *map(_other_controllers_text, filter(None, [found.get("other_controllers")])),
        *(_foreign_controller_text(endpoint, cluster) for endpoint, cluster in found.get("foreign", {}).items()),
        *(_removed_group_text(gid, state, gid not in silent) for gid, state in found.get("left", {}).items()),
        *(_wrong_group_text(server, found.get("left", ())) for server in found.get("strangers", ())),
        *(f"not joined: group {gid} at {','.join(ends)}" for gid, ends in found.get("not_joined", {}).items()),
        *(lost_configurations_text(gid, num) for gid, num in found.get("ahead", {}).items()),
        *(f"unreachable: {endpoint}" for endpoint in found["unreachable"]),
        *found.get("certificates", {}).values(),
        *map(availability.outage_text, found.get("unserved", ())),
        *(_missing_address_text(gid, count) for gid, count in found.get("missing_addresses", {}).items()),
        *map(_moved_text, found.get("moved", ())),
        *map(_full_disk_text, found.get("without_room", ())),
        *map(_unowned_shards_text, filter(None, [found.get("ownerless")])),
        *(_gone_shards_text(gid, shards) for gid, shards in found.get("gone", {}).items()),
        *map(learner_text, found.get("joining", ())),
        *(learner_text(spare) for spare in found.get("spares", ()) if not is_ready_spare(spare)),
        *(f"WARNING: {alone_text(gid)}" for gid in found.get("alone", ())),
        *(f"WARNING: group {gid} {CUT_OFF}" for gid in found.get("cut_off", ())),
        *map(_unreached_text, found.get("unreached", ())),
    ]


def alone_text(gid: int) -> str:
    """Return the message for a group of two that has one voter."""
    return f"group {gid} lives on one server: until a second one votes, new writes are on one disk only"


def learner_text(server: Mapping[str, Any]) -> str:
    """Return the message for a server that does not vote yet, or for a spare that could not take over.

    >>> learner_text({"group": 7, "node": 4, "answers": True, "behind": 12})
    'node 4 is being added to group 7: 12 entries behind'
    >>> learner_text({"group": 7, "node": 2, "answers": False, "behind": None, "returns": True})
    'node 2 of group 7 votes when it has caught up: it does not answer'
    >>> learner_text({"group": 7, "node": 4, "answers": True, "behind": None, "spare": True})
    'node 4, a spare of group 7, is not ready: it copies the data'
    """
    to = "the controllers" if server["group"] == "controller" else f"group {server['group']}"
    progress = "it copies the data" if server["behind"] is None else f"{server['behind']} entries behind"
    state = f" is being added to {to}"
    if "spare" in server:
        state = f", a spare of {to}, is not ready"
    elif "returns" in server:
        state = f" of {to} votes when it has caught up"
    return f"node {server['node']}{state}: {progress if server['answers'] else 'it does not answer'}"


def _other_controllers_text(endpoints: Sequence[str]) -> str:
    return (
        f"WARNING: {', '.join(endpoints)}: no answer, and no controllers of the cluster shown here. Unless they were "
        "replaced or left out of a recovery, this is another cluster than yours, such as an old kv-node"
    )


def _foreign_controller_text(endpoint: str, cluster: str) -> str:
    """Return the message for a controller of another cluster.

    >>> _foreign_controller_text("tcp:a:1", "5f00")
    'tcp:a:1 is a controller of another cluster, 5f00: stop it, or correct the address'
    """
    return f"{endpoint} is a controller of another cluster, {cluster}: stop it, or correct the address"


def _missing_address_text(gid: int, voters: int) -> str:
    """Return the message for a group without the addresses of all servers.

    >>> _missing_address_text(7, 3)
    'group 7 has 3 servers, but fewer addresses, so clients may not find its leader: name all with readdress'
    """
    return (
        f"group {gid} has {voters} servers, but fewer addresses, so clients may not find its leader: name all with "
        "readdress"
    )


def _moved_text(server: Mapping[str, Any]) -> str:
    return (
        f"node {server['node']} of group {server['group']} runs at {server['endpoint']}, where clients do not look for "
        "it: name all addresses with readdress"
    )


def _full_disk_text(server: Mapping[str, Any]) -> str:
    """Return the message for a full disk.

    >>> _full_disk_text({"group": 7, "node": 2})
    'the disk of node 2 of group 7 is full: until there is room it neither leads nor votes'
    """
    of = "the controller" if server["group"] == "controller" else f"group {server['group']}"
    return f"the disk of node {server['node']} of {of} is full: until there is room it neither leads nor votes"


def _unreached_text(server: Mapping[str, Any]) -> str:
    of = "the controller" if server["group"] == "controller" else f"group {server['group']}"
    return (
        f"node {server['node']} of {of} hears nothing of its leader: if it has moved, stop its old machine, and list "
        "the present addresses of its group as peer in its file"
    )


def _gone_shards_text(gid: int, shards: Sequence[int]) -> str:
    """Return the message for shards that a group should receive, and nobody has.

    >>> _gone_shards_text(7, [3]).partition(":")[0]
    'group 7 waits for shard 3, which its last group no longer has'
    """
    named = f"shard{'s' if len(shards) > 1 else ''} {format_ranges([*shards])}"
    whose = "their last groups no longer have" if len(shards) > 1 else "its last group no longer has"
    advice = (
        "if that group was started with other directories, put its own back; else correct its address, or restore a "
        f"backup. If lost servers of group {gid} had taken the data over, the recovered group goes on after a minute"
    )
    return f"group {gid} waits for {named}, which {whose}: {advice}"


def _unowned_shards_text(shards: int) -> str:
    """Return the message for shards without a group.

    >>> _unowned_shards_text(1), _unowned_shards_text(128)
    ('1 shard belongs to no group', '128 shards belong to no group')
    """
    return f"{shards} shard{' belongs' if shards == 1 else 's belong'} to no group"


def _wrong_group_text(server: Mapping[str, Any], left: Container[int] = ()) -> str:
    """Return the message for a server of another group than the one that lists it.

    >>> _wrong_group_text({"endpoint": "tcp:a:1", "listed": 7, "gid": 8})
    'not of group 7, though listed there: tcp:a:1 is a server of group 8'
    >>> _wrong_group_text({"endpoint": "tcp:a:1", "listed": 7, "gid": 7})
    'not of group 7, though listed there: tcp:a:1 is a server of another group with this gid'
    >>> _wrong_group_text({"endpoint": "tcp:a:1", "listed": 7, "gid": 7}, left=[7]).partition("; ")[2]
    'if it was recovered, readdress it'
    """
    actual = "a controller" if server["gid"] == NO_GROUP else f"a server of group {server['gid']}"
    if server["gid"] == server["listed"]:
        advice = "; if it was recovered, readdress it" if server["gid"] in left else ""
        actual = f"a server of another group with this gid{advice}"
    return f"not of group {server['listed']}, though listed there: {server['endpoint']} is {actual}"


def _removed_group_text(gid: int, state: str, answers: bool) -> str:
    """Return the message for a group that left.

    >>> _removed_group_text(7, removed_groups.FREE, True)
    'group 7 has left and holds nothing more: it may be shut down'
    """
    messages = {
        removed_groups.FREE: "holds nothing more: it may be shut down",
        removed_groups.NEEDED: "is still needed for data that it holds",
        removed_groups.UNKNOWN: "may still be needed: not all tell what they wait for",
    }
    return f"group {gid} has left and {messages[state]}" + ("" if answers else "; none of its servers answers")
