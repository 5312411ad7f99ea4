"""Finds the shards whose move waits for a group that cannot serve, and says who has their data and what to do."""

from collections.abc import Collection, Mapping

from twisted_kv.operations.cluster_status.number_ranges import format_ranges
from twisted_kv.operations.cluster_status.report import ConfigurationStatus, Groups, StalledMove, representative_member


def find_stalled_moves(
    groups: Groups,
    unserved: Collection[object],
    open_moves: Mapping[int, int],
    config: ConfigurationStatus | None = None,
    abandoned: Collection[int] = (),
) -> list[StalledMove]:
    """Return the moves to and from the groups that cannot serve, or of which no server responds.

    Args:
        open_moves: the destination of each move that the controllers can still cancel, by shard.
        config: the newest configuration. If only one destination is down, the shards that it already has are listed
            too.
        abandoned: the groups that were abandoned.
    """
    working = {gid: representative_member(each) for gid, each in groups.items() if each and gid not in unserved}
    stalled = [(gid, copy) for gid in working for copy in working[gid].pending if copy.gid and copy.gid not in working]
    found: dict[tuple[int, int, bool, bool], list[int]] = {}
    for gid, copy in stalled:
        if copy.phase in ("handing", "leaving"):
            can_cancel = open_moves.get(copy.shard) == copy.gid
            found.setdefault((copy.gid, gid, copy.phase == "handing", can_cancel), []).append(copy.shard)
    kept = {(missing, shard) for (missing, *_), shards in found.items() for shard in shards}
    for _, copy in stalled:
        if copy.phase == "pulling" and (copy.gid, copy.shard) not in kept:
            found.setdefault((copy.gid, copy.gid, False, False), []).append(copy.shard)
    down = groups.keys() & unserved
    if config and kept and len(down) == 1 and all(each.has_configuration(config.num) for each in working.values()):
        moving = {copy.shard for each in working.values() for copy in each.pending if copy.phase != "owed"}
        for shard, gid in enumerate(config.shards):
            if gid in down and shard not in moving:
                found.setdefault((gid, gid, False, False), []).append(shard)
    return [StalledMove(*key, sorted({*shards}), key[0] in abandoned) for key, shards in sorted(found.items())]


def stalled_move_text(move: StalledMove) -> str:
    """Return a human-readable description of a stalled move.

    >>> stalled_move_text(StalledMove(7, 8, True, True, [1, 2])).partition(": ")[0]
    'shards 1-2 cannot move to group 7'
    """
    missing, is_single = move.waits_for, len(move.shards) == 1
    shards, them = f"{'shard' if is_single else 'shards'} {format_ranges(move.shards)}", "it" if is_single else "them"
    if move.is_abandoned:
        return f"group {missing} was abandoned, and the other groups are still taking over {shards}"
    if move.can_cancel:
        advice = f"Repair group {missing}, or cancel the move with twisted-kv move or twisted-kv leave {missing}"
    else:
        advice = f"Start the servers of group {missing}; if they are permanently lost, run twisted-kv abandon {missing}"
    if move.is_served:
        advice += "" if move.can_cancel else ". The move cannot be cancelled"
        return f"{shards} cannot move to group {missing}: group {move.data_at} continues to serve {them}. {advice}"
    unavailable = f"{shards} {'is' if is_single else 'are'} unavailable"
    if move.data_at == missing:
        return f"{unavailable}: only group {missing} has the data. Start its servers, or recover it"
    return f"{unavailable}: group {move.data_at} has frozen {them} for group {missing}. {advice}"
