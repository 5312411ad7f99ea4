"""The rare events that simulations must cover, with a description of each.

A simulation that never reaches a branch says nothing about it. These events are therefore counted at points where they
have certainly happened (``World.reach``), and ``simulate --demand-rare`` fails if one never did. Most of them are
branches that were wrong in some other system.
"""

from collections.abc import Iterable, Mapping
from typing import Final

VERY_RARE: Final = frozenset({"copy continued by a replica behind", "no-op in a hole"})
"""Events that only two plans reach, in about one run in twenty, so a short series cannot demand them.

Each has its own test (tests/state_machine/test_shard_export.py, tests/consensus/test_paxos_election.py).
"""

RAFT_EVENTS: Final = frozenset(
    {
        "vote refused to a shorter log",
        "pre-vote refused",
        "log cut on conflict",
        "entry of an older term committed",
        "majority without commitment",
    }
)
PAXOS_EVENTS: Final = frozenset(
    {
        "value adopted",
        "no-op in a hole",
        "slot chosen out of order",
        "proposer refused",
        "snapshot below accepted slots",
    }
)
"""Events that only one kind of consensus core has. They are demanded only if that kind was used."""

RARE_EVENTS: Final[Mapping[str, str]] = {
    # ── elections ──────────────────────────────────────────────────────────────────────────────────
    "vote refused to a shorter log": "A voter refused its vote because its own log was more up to date (Raft §5.4.1).",
    "pre-vote refused": "A pre-vote was refused (Raft thesis §9.6).",
    "election without a winner": "A candidate started another election without having won the one before.",
    "leader without a quorum": "A leader stepped down because no quorum answered.",
    "leader with a hung disk": "A leader stepped down because its own save did not finish.",
    "leader with a full disk": "A leader stepped down because there was no disk space for its save.",
    "leadership handed over": "A leader transferred its leadership to another node (Raft thesis §3.10).",
    "two leaders at once": "A node became leader while a leader of an older term had not stepped down yet.",
    "answer from an earlier term": "A leader received an answer to a message of an older term in which it led.",
    "vote of an earlier term": "A candidate received a vote of one of its earlier elections.",
    # ── replication ────────────────────────────────────────────────────────────────────────────────
    "log cut on conflict": "A follower deleted saved entries that conflicted with its leader's log (Raft §5.3).",
    "entry of an older term committed": "A leader committed older entries with one of its own term (Raft §5.4.2).",
    "majority without commitment": "A majority had an entry of an older term, and it was not committed by counting.",
    "command overwritten": "At the index of a proposed command, an entry of another leader was committed.",
    "abandoned command committed": "A command was committed after its leader had stepped down and given it up.",
    "several entries in a turn": "The commands proposed in one turn did not fit into one entry.",
    "value adopted": "A new Paxos leader proposed the value of an earlier leader again (P2c).",
    "no-op in a hole": "A new Paxos leader filled a slot that no acceptor of its quorum knew, below a used one.",
    "slot chosen out of order": "A slot was chosen before the one below it.",
    "proposer refused": "A Paxos leader or candidate was refused because of a promise to a higher ballot.",
    "snapshot below accepted slots": "A node installed a snapshot that was older than slots it had accepted.",
    "withheld message delivered": "A message was withheld until another leader was elected, and then delivered.",
    # ── reads ──────────────────────────────────────────────────────────────────────────────────────
    "read before the first commit": "A leader got a read before it had committed an entry of its own term.",
    "read abandoned": "A leader stepped down while reads waited for a quorum.",
    "page read from a follower": "A follower answered a page of a scan, at an index that its leader had confirmed.",
    # ── snapshots and restarts ─────────────────────────────────────────────────────────────────────
    "snapshot installed": "A follower replaced its state by the snapshot of a peer.",
    "snapshot overtaken": "The snapshot that arrived was newer than the one that was offered.",
    "snapshot failed": "A snapshot did not arrive completely, or was not newer than the local state.",
    "snapshot of a later term": "A member got a snapshot of a term that it had not seen yet.",
    "snapshot in several chunks": "A snapshot arrived in more than one chunk.",
    "snapshot without a log reset": "A member was killed after committing a snapshot and before resetting its log.",
    "tail replayed": "A member applied entries again after a restart.",
    "non-voting copy caught up by a snapshot": "A wiped member returned as a non-voting copy, and got a snapshot.",
    "whole group down": "All members of a group were dead, and one restarted.",
    "outdated directory detected": "A member with an outdated copy of its directory was detected.",
    "killed at a crash point": "A member was killed at a chosen crash point.",
    # ── disks ──────────────────────────────────────────────────────────────────────────────────────
    "save refused by a full disk": "The log could not be saved because the disk was full.",
    "save refused while a snapshot is installed": "The disk was too full for the log during the installation.",
    "checkpoint refused by a full disk": "A checkpoint could not be written because the disk was full.",
    "failed save came back": "After a restart the log had entries whose save had been reported as failed.",
    "torn write-ahead log harmless": "A member restarted on a write-ahead log that ended with a torn transaction.",
    "second process refused": "A second process was refused on a directory in use.",
    "name lost with the power": "A power failure while a directory was opened undid file names that were not synced.",
    "flipped bit refused": "A member refused to start on a file with a flipped bit.",
    # ── network ────────────────────────────────────────────────────────────────────────────────────
    "unknown error type": "A call was executed, and then failed with an error type that the client does not know.",
    # ── sessions ───────────────────────────────────────────────────────────────────────────────────
    "repeat suppressed": "A write was logged twice and executed once.",
    "repeat suppressed elsewhere": "A write was executed in one group, and its retry was suppressed in another.",
    "session expired": "A write was refused because its session, or its stored result, no longer existed.",
    "not served when applied": "A write was logged, and its group no longer served the shard when it was applied.",
    # ── migrations ─────────────────────────────────────────────────────────────────────────────────
    "copied while served": "A group sent rows of a shard that it continued to serve.",
    "key deleted while its shard was copied": "A deletion was copied to the new owner of its shard.",
    "copy continued by a replica behind": "A member that had applied less of the log continued the copy of a shard.",
    "install repeated": "A chunk that was already installed was logged again.",
    "pull resumed by a new leader": "A group received one shard under two leaders, one after the other.",
    "both directions at once": "A group received shards from a group to which it was still sending others.",
    "drop repeated": "A group was asked to delete a copy that it had already deleted.",
    "shard back before it was dropped": "A group gained a shard while it still had an older copy of it to hand over.",
    "parked shard regained": "A group served its shards again that it had kept while no group was joined.",
    "parked shard moved": "Shards that were kept while no group was joined went to another group.",
    "all groups left": "A configuration had no groups.",
    "configuration repeated": "A group logged a configuration that it could not apply: an old one, or one too early.",
    # ── permissions ────────────────────────────────────────────────────────────────────────────────
    "permission lost before the write": "A write was permitted when logged, and no longer when applied.",
    "batch refused in part": "Some writes of a batch were executed, and others refused for lack of permission.",
    "permission lost during a migration": "A group applied a removed permission while one of its shards moved.",
    "change forwarded for a user": "A controller forwarded a user's change to its leader.",
    "session of another caller refused": "A write with the session of another caller was refused.",
    "restart with users": "A member loaded its table of users at a restart.",
    "snapshot with users": "A member got a table of users with a snapshot.",
    # ── transactions over several groups ───────────────────────────────────────────────────────────
    "transaction moved with its home": "A shard arrived at its new group with a transaction that had not ended.",
    "lock taken after the decision": "A delayed request locked keys for a transaction that was decided already.",
    # ── groups of two, and spares ──────────────────────────────────────────────────────────────────
    "server goes on alone": "The controllers let one server of two end an epoch without the other one.",
    "both servers left an epoch": "Both servers of two asked to go on alone, and the second one was refused.",
    "spare took a place": "A spare got the place of a server that had been silent.",
    # ── controllers ────────────────────────────────────────────────────────────────────────────────
    "controllers elect during a migration": "The controllers elected a leader while a shard was moving.",
    "forward lost": "A controller forwarded a change to its leader, and got no answer.",
    "change repeated": "A configuration change was logged twice and made once.",
    "replayed command applied": "A replayed command was logged and applied again.",
    "altered command refused": "A replayed command with altered content was logged and refused.",
    "group readdressed": "A group got other endpoints.",
    "another group of the gid": "A group learned that another one has claimed its gid.",
}

MISTAKE_EVENTS: Final[Mapping[str, str]] = {
    "founder wiped": "A server lost its directory while its group formed.",
    "server of another group at an address": "A server of another group listened at the addresses of a member.",
    "server of another cluster at an address": "An old kv-node listened at the addresses of a member.",
    "older copies do not lead": "A majority was started on older copies of its directories, and elected no leader.",
    "needless recovery refused": "A server was recovered while the majority of its group ran, and was refused.",
    "second recovery got nothing": "A group was recovered from two directories, and the second one got no claim.",
    "new server listens late": "A server was replaced by one that did not listen yet.",
    "number of a server used again": "A server was replaced by one with its number, at another address.",
    "all addresses changed after a replacement": "A group with a replaced server was restarted at other addresses.",
}
"""Events that are counted, and each demanded by its own test (tests/simulation/test_sim_mistake_workload.py)."""

TRANSACTION_EVENTS: Final[Mapping[str, str]] = {
    "write met a lock": "A write was not executed, because a transaction had locked its key.",
    "transaction aborted": "A transaction was aborted, because a group did not vote in time.",
    "vote assumed rightly": "A transaction was decided with a vote that had assumed an earlier one's writes.",
    "vote assumed wrongly": "A transaction needed another batch, although its votes had assumed earlier writes.",
    "lock moved with its shard": "A shard arrived at its new group with a lock.",
    "backup during transactions": "A backup was completed while clients made transactions over several groups.",
}
"""Events that are common in the "transactions" plan. They are counted, and a test demands them."""

ARCHIVE_EVENTS: Final[Mapping[str, str]] = {
    "archive compared with a later backup": "Archived changes led from one full backup to another.",
    "archive with many states": "A line of the archive had changes with at least 20 different stamps.",
}
"""Events that are common in the "archives" plan."""

OUTAGE_EVENTS: Final[Mapping[str, str]] = {
    "call beside a group that is down": "A call that needed only healthy groups and keys was checked for its time.",
}
"""Events that are counted in the "outages" plan."""

MEMORY_EVENTS: Final[Mapping[str, str]] = {
    "write refused by a full group": "A write was refused, because it needed more memory than its group had.",
    "write executed by a full group": "A group that was full executed a write, or returned its stored result.",
    "vote refused by a full group": "A transaction over several groups was refused, because one of them was full.",
    "reserve used up": "A full group began to refuse the keys of locks and queues, too.",
    "group has room again": "A group that had been full accepted further data.",
}
"""Events that are counted in the "memory" plan."""

DESTINATION_EVENTS: Final[Mapping[str, str]] = {
    "destination lost without a whole shard": "A new group died for good before it had completed a move.",
    "destination lost with its own shards": "A new group died for good when it had begun to serve.",
    "destination lost after a restore": "A group that had begun to serve was lost after revisions were raised.",
    "destination lost after its source retired": "A group was lost whose source had left and was shut down.",
    "destination lost while its sources kept copies": "A group served for a while, but could not release its sources.",
    "shard served for a lost destination": "The availability of a shard was checked whose destination was dead.",
    "frozen copy rescued": "A group received the copy that was frozen for an abandoned one.",
    "abandoned group returned": "The servers of an abandoned group were started again.",
}
"""Events that are counted in the "destinations" plan."""

COUNTED_EVENTS: Final = frozenset(
    {
        *RARE_EVENTS,
        *MISTAKE_EVENTS,
        *TRANSACTION_EVENTS,
        *ARCHIVE_EVENTS,
        *OUTAGE_EVENTS,
        *MEMORY_EVENTS,
        *DESTINATION_EVENTS,
    }
)

LIKELY_PLANS: Final[Mapping[str, str]] = {
    "leader with a hung disk": "clocks",
    "leader with a full disk": "disks",
    "save refused by a full disk": "disks",
    "checkpoint refused by a full disk": "disks",
    "failed save came back": "disks",
    "second process refused": "disks",
    "name lost with the power": "disks",
    "flipped bit refused": "disks",
    "save refused while a snapshot is installed": "rows",
    "outdated directory detected": "wipes",
    "snapshot of a later term": "outdated",
    "unknown error type": "wire",
    "repeat suppressed elsewhere": "sessions",
    "key deleted while its shard was copied": "echoes",
    "vote of an earlier term": "cores",
    "permission lost before the write": "rights",
    "batch refused in part": "rights",
    "permission lost during a migration": "rights",
    "change forwarded for a user": "rights",
    "session of another caller refused": "rights",
    "restart with users": "rights",
    "snapshot with users": "rights",
    "transaction moved with its home": "transactions",
    "lock taken after the decision": "transactions",
    "group readdressed": "members",
    "another group of the gid": "rivals",
    "server goes on alone": "pairs",
    "both servers left an epoch": "pairs",
    "spare took a place": "pairs",
}
"""For each event that few plans reach, the plan that reaches it most often."""


def likely_plans(missing: Iterable[str]) -> frozenset[str]:
    """Return the plans that most often reach the missing events. The set is empty if no plan is especially likely to.

    >>> sorted(likely_plans(["flipped bit refused", "restart with users", "tail replayed"]))
    ['disks', 'rights']
    >>> likely_plans(["tail replayed"])
    frozenset()
    """
    return frozenset(LIKELY_PLANS[event] for event in missing if event in LIKELY_PLANS)
