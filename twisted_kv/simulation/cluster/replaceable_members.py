"""Members of a simulated cluster that are lost permanently, removed, or replaced by new ones."""

import os
from abc import abstractmethod
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from random import Random
from typing import NamedTuple

from twisted_kv.simulation.checkers.migrations import LostWrites
from twisted_kv.simulation.cluster.cluster_state import ClusterState
from twisted_kv.simulation.cluster.lost_majority import recover_group


class LostMajority(NamedTuple):
    """The member with which a group continues, and the writes that it may have lost, if any."""

    survivor: str
    lost_writes: LostWrites | None


class ReplaceableMembers(ClusterState):
    """The base class of ``Cluster`` that adds, removes and permanently loses members."""

    path: str

    @abstractmethod
    def restart(self, name: str) -> None:
        """Start a dead member on its directory."""

    @abstractmethod
    def kill(self, name: str, torn: bool = False) -> None:
        """End a process at this instant."""

    def add_server(self, gid: int, is_spare: bool = False, node: int = 0) -> str:
        """Start another server, which waits to be added to a group. Returns its name.

        Args:
            node: the node number of a previous server to reuse, or 0 for a new number.
        """
        used = [spec for spec in self._by_name.values() if spec.key == gid]
        following = max(spec.node for spec in used) + 1
        name = f"{used[0].name.rpartition('-')[0]}-{node or following}{'b' * bool(node)}"
        node = node or following
        path = os.path.join(self.path, name)
        spec = used[0]._replace(name=name, node=node, path=path, joins=True, is_spare=is_spare)
        self._specs[gid].append(spec)
        self._by_name[name] = spec
        self.restart(name)
        return name

    def lose(self, name: str) -> None:
        """Kill a member permanently, if it is running."""
        self._lost.add(name)
        if name in self._running:
            self.kill(name)

    def bring_back(self, name: str) -> None:
        """Start a member that was lost."""
        self._lost.discard(name)
        self.restart(name)

    def expect_removal(self, name: str) -> None:
        """Record that a member is about to be removed from its group, and so may stop by itself."""
        self._leaving.add(name)

    def forget(self, name: str) -> None:
        """Forget a member that was removed from its group."""
        self.lose(name)
        self._specs[self._by_name[name].key].remove(self._by_name[name])

    def lose_group(self, gid: int) -> None:
        """Kill all members of a group permanently."""
        for name in self.groups[gid]:
            self.lose(name)

    def forget_group(self, gid: int) -> None:
        """Forget a lost group, so that nobody tries to use it any more."""
        del self._specs[gid]

    def bring_back_group(self, names: Sequence[str]) -> None:
        """Make a forgotten group an ordinary part of the cluster again."""
        self._specs[self._by_name[names[0]].key] = [self._by_name[name] for name in names]
        for name in names:
            self.bring_back(name)

    @contextmanager
    def returning(self, names: Sequence[str]) -> Iterator[None]:
        """Run the members of a forgotten group for the duration of a ``with`` block. They may stop by themselves."""
        gid = self._by_name[names[0]].key
        self._specs[gid] = [self._by_name[name] for name in names]
        for name in names:
            self.expect_removal(name)
            self.restart(name)
        yield
        self.lose_group(gid)
        self.forget_group(gid)

    def lose_majority(self, gid: int, random: Random, left: Sequence[str] = ()) -> LostMajority | None:
        """Simulate the permanent loss of a majority: kill all members of a group, and recover it from the rest.

        If the group cannot be recovered, restart all its members and return None.

        Args:
            left: the members whose directories survive, even if they are missing committed entries. By default, these
                are members that have all committed entries.
        """
        names = self.groups[gid]
        for name in names:
            if name in self._running:
                self.kill(name)
        paths = {name: self._by_name[name].path for name in names}
        found = recover_group(paths, self.checker.committed_entries(gid), random, left)
        self._lost.difference_update(names)
        if found is None:
            for name in names:
                self.restart(name)
            return None
        others = [name for name in names if name != found.name]
        self.checker.on_group_recovered(gid, found.name, found.restored, found.position, found.saved)
        lost = None
        if found.first_lost:
            lost = self.checker.on_entries_lost(gid, found.first_lost, found.saved.entries[-1].index, others)
        for name in others:
            self.expect_removal(name)
            self.forget(name)
        self.restart(found.name)
        return LostMajority(found.name, lost)
