"""Finds the classes and codecs of today's program by the names that they had in the released version.

These names are internal and may change: a rename adds a line to ``RENAMED``, and no fixture changes. Tags, places of
fields and names in stored JSON may not change.
"""

from __future__ import annotations

from importlib import import_module
from typing import Any, Final

RENAMED: dict[str, str] = {
    "twisted_kv.admin.archive": "twisted_kv.operations.admin.backup_directory",
    "twisted_kv.consensus.paxos.messages:Accepted.level": "twisted_kv.consensus.paxos.messages:Accepted.accepted_up_to",
    "twisted_kv.consensus.paxos.messages:AskChosen": "twisted_kv.consensus.paxos.messages:ChosenRequest",
    "twisted_kv.consensus.paxos.messages:Beat": "twisted_kv.consensus.paxos.messages:Heartbeat",
    "twisted_kv.consensus.paxos.messages:Beat.minimum": "twisted_kv.consensus.paxos.messages:Heartbeat.min_needed_slot",
    "twisted_kv.consensus.paxos.messages:BeatAck": "twisted_kv.consensus.paxos.messages:HeartbeatAck",
    "twisted_kv.consensus.paxos.messages:BeatAck.forgotten": (
        "twisted_kv.consensus.paxos.messages:HeartbeatAck.compacted_up_to"
    ),
    "twisted_kv.consensus.paxos.messages:BeatAck.level": (
        "twisted_kv.consensus.paxos.messages:HeartbeatAck.accepted_up_to"
    ),
    "twisted_kv.consensus.paxos.messages:Chosen": "twisted_kv.consensus.paxos.messages:ChosenAnswer",
    "twisted_kv.consensus.paxos.messages:Forgotten": "twisted_kv.consensus.paxos.messages:SlotsCompacted",
    "twisted_kv.consensus.paxos.messages:Forgotten.place": (
        "twisted_kv.consensus.paxos.messages:SlotsCompacted.boundary"
    ),
    "twisted_kv.consensus.paxos.messages:Prepare.handed": "twisted_kv.consensus.paxos.messages:Prepare.transfer",
    "twisted_kv.consensus.paxos.messages:Promise.forgotten": "twisted_kv.consensus.paxos.messages:Promise.boundary",
    "twisted_kv.consensus.paxos.messages:Refused": "twisted_kv.consensus.paxos.messages:BallotRefused",
    "twisted_kv.consensus.paxos.messages:Sound": "twisted_kv.consensus.paxos.messages:PrePromiseRequest",
    "twisted_kv.consensus.paxos.messages:SoundAnswer": "twisted_kv.consensus.paxos.messages:PrePromiseAnswer",
    "twisted_kv.consensus.paxos.messages:SoundAnswer.asked": (
        "twisted_kv.consensus.paxos.messages:PrePromiseAnswer.requested_ballot"
    ),
    "twisted_kv.consensus.raft.messages:AskPreVote": "twisted_kv.consensus.raft.messages:PreVoteRequest",
    "twisted_kv.consensus.raft.messages:AskVote": "twisted_kv.consensus.raft.messages:VoteRequest",
    "twisted_kv.consensus.raft.messages:PreVoteAnswer.asked": (
        "twisted_kv.consensus.raft.messages:PreVoteAnswer.requested_term"
    ),
    "twisted_kv.machines": "twisted_kv.state_machine",
    "twisted_kv.machines.commands:Administer": "twisted_kv.state_machine.controller_commands:AdminCommand",
    "twisted_kv.machines.commands:CHANGES": "twisted_kv.state_machine.controller_commands:ADMIN_COMMANDS",
    "twisted_kv.machines.commands:ENROLLS": "twisted_kv.state_machine.controller_commands:OPEN_ADMIN_SESSIONS",
    "twisted_kv.machines.commands:Enroll": "twisted_kv.state_machine.controller_commands:OpenAdminSession",
    "twisted_kv.machines.commands:Found": "twisted_kv.state_machine.controller_commands:CreateCluster",
    "twisted_kv.machines.commands:PullRows.hand": "twisted_kv.state_machine.move_commands:PullRows.freeze",
    "twisted_kv.machines.commands:QUERIES": "twisted_kv.state_machine.controller_commands:CONFIGURATION_QUERIES",
    "twisted_kv.machines.commands:Refused": "twisted_kv.state_machine.outcomes:ErrorOutcome",
    "twisted_kv.machines.commands:Drop.taker": "twisted_kv.state_machine.move_commands:Drop.destination",
    "twisted_kv.machines.commands:PullRows.taker": "twisted_kv.state_machine.move_commands:PullRows.destination",
    "twisted_kv.machines.configuration:Holder": "twisted_kv.state_machine.configuration:ShardOwner",
    "twisted_kv.machines.configuration:Member": "twisted_kv.state_machine.configuration:GroupEntry",
    "twisted_kv.machines.copies": "twisted_kv.state_machine.shards.shard_table",
    "twisted_kv.machines.copies:_Facts": "twisted_kv.state_machine.shards.migration:CopyRow",
    "twisted_kv.machines.sessions:_Head": "twisted_kv.state_machine.session_rows:Head",
    "twisted_kv.machines.sessions:_HEADS": "twisted_kv.state_machine.session_rows:HEADS",
    "twisted_kv.machines.register": "twisted_kv.state_machine.group.group_state",
    "twisted_kv.machines.register:Owed": "twisted_kv.state_machine.group.group_state:PendingDrop",
    "twisted_kv.machines.register:Position": "twisted_kv.state_machine.group.group_state:AppliedConfiguration",
    "twisted_kv.transport.wire": "twisted_kv.transport.protocol",
    "twisted_kv.transport.wire:Rejected": "twisted_kv.transport.protocol:ErrorAnswer",
    "twisted_kv.transport.wire:VERDICT": "twisted_kv.transport.peer_messages:MAJORITY_HASHES",
    "twisted_kv.transport.wire:Step": "twisted_kv.transport.peer_messages:PeerStep",
    "twisted_kv.transport.wire:Verdict": "twisted_kv.transport.peer_messages:MajorityHashes",
}
"""Released name → today's: ``MODULE``, ``MODULE:NAME`` or ``MODULE:CLASS.FIELD``, both complete."""

_MOVED: Final = {
    "controller_commands": (
        "ADMIN_COMMANDS AUDIT_QUERIES Audited CLAIMS CONFIGURATION_QUERIES CONTROLLER_COMMANDS Claim "
        "ConfigurationAnswer Configured Join Leave Move QueryAudit QueryConfiguration QueryUsers Readdress RemoveUser "
        "SetUser USER_QUERIES"
    ),
    "move_commands": "DROPS Drop Dropped Freeze Install PULLS PullAnswer PullRows",
}
RENAMED |= {
    f"twisted_kv.machines.commands:{name}": f"twisted_kv.state_machine.{module}:{name}"
    for module, names in _MOVED.items()
    for name in names.split()
}
_PEER_MESSAGES: Final = (
    "CopyDigest DIGESTS_REQUEST Digests DigestsRequest HELLO Hello INDEX_REQUESTS IndexRequest ROWS_ANSWER "
    "ROWS_REQUEST RowsAnswer RowsRequest STEP"
)
RENAMED |= {
    f"twisted_kv.transport.wire:{name}": f"twisted_kv.transport.peer_messages:{name}" for name in _PEER_MESSAGES.split()
}


def today(name: str) -> Any:
    """Return the object that the released version had under this dotted name."""
    name = name_today(name)
    module, _, inside = name.partition(":")
    found = import_module(module)
    for part in inside.split("."):
        found = getattr(found, part)
    return found


def name_today(name: str) -> str:
    """Return today's name for a released one, ``MODULE:NAME`` or ``MODULE:CLASS.FIELD``.

    The longest entry of ``RENAMED`` that the name begins with is replaced.
    """
    for end in range(len(name), 0, -1):
        if name[:end] in RENAMED and name[end : end + 1] in ("", ".", ":"):
            return RENAMED[name[:end]] + name[end:]
    return name
