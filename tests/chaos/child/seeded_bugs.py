"""Seeded bugs for servers, which the checks must find. Each breaks one guarantee; none prevents a start."""


def plant(name):
    """Install a bug in this process."""
    PLANTS[name]()


def sessions_forgotten():
    """A repeated write is executed again (hazards 40, 41)."""
    from twisted_kv.state_machine.sessions import Sessions

    recall = Sessions.recall

    def recall_without_result(self, number, sequence, floor, digest):
        session = self._sessions.get(number)
        if session is not None and sequence in session.results:
            self._delete_result(number, session, sequence)
        return recall(self, number, sequence, floor, digest)

    Sessions.recall = recall_without_result


def reads_unconfirmed():
    """A leader without contact to its peers stays leader and answers reads without a quorum (hazards 7, 22, 25)."""
    from twisted.internet.defer import succeed

    from twisted_kv.consensus.raft import election
    from twisted_kv.consensus.types import NotLeader
    from twisted_kv.replica.log.ready_loop import Replica

    def read(self, query):
        if not self.is_leader:
            raise NotLeader
        return succeed(self._machine.query(query))

    Replica.read = read
    election.check_quorum = lambda state, role: None


def votes_forgotten():
    """Term and vote are never saved (hazard 1)."""
    from msgspec.structs import replace

    from twisted_kv.storage.log_store import LogStore

    save = LogStore.save
    LogStore.save = lambda self, ready: save(self, replace(ready, hard_state=None))


def commits_alone():
    """An entry that one server has saved counts as committed (hazards 16, 17)."""
    from twisted_kv.consensus.raft import replication

    replication.committed_index = lambda acked, voters: max(acked.values(), default=0)


PLANTS = {
    plant.__name__.replace("_", "-"): plant
    for plant in (sessions_forgotten, reads_unconfirmed, votes_forgotten, commits_alone)
}
