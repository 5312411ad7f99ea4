"""Consensus cores without I/O, which put commands in a single order using Raft or Multi-Paxos.

Start with ``types`` and ``core``, then read ``raft`` or ``paxos``.

A core is called as ``interfaces.IConsensus`` describes. It returns a ``Ready``, which its owner processes in this
order: send ``early``, save, send ``messages``, apply ``committed``, answer ``reads``, and call ``advance``. This
example runs three nodes in one process:

    >>> from random import Random
    >>> from twisted_kv.consensus.raft.node import RaftNode
    >>> from twisted_kv.consensus.types import Restored, Role
    >>> voters = frozenset({1, 2, 3})
    >>> cores = {node: RaftNode(node, voters, Restored(), Random(node)) for node in voters}
    >>> disks, applied = {node: [] for node in voters}, {node: [] for node in voters}
    >>> def pump(node):
    ...     while (ready := cores[node].ready()) is not None:
    ...         if ready.must_save:
    ...             disks[node].append((ready.hard_state, ready.cut, ready.entries))  # yours: one durable transaction
    ...         for message in (*ready.early, *ready.messages):
    ...             cores[message.to].step(message)  # yours: the network; it may lose, repeat and reorder
    ...         for entry in ready.committed:
    ...             applied[node] += entry.commands  # yours: the state machine
    ...         cores[node].advance(ready)
    >>> def turn():
    ...     for core in cores.values():
    ...         core.tick()
    ...         for node in voters:
    ...             pump(node)
    >>> while not (leaders := [core for core in cores.values() if core.status().role is Role.LEADER]):
    ...     turn()
    >>> tickets = [leaders[0].propose(command) for command in (b"hello", b"world")]
    >>> for _ in range(10):
    ...     turn()
    >>> applied
    {1: [b'hello', b'world'], 2: [b'hello', b'world'], 3: [b'hello', b'world']}

The owner must also follow these rules:

- A save is one transaction: delete all entries from ``cut`` on if it is set, replace ``entries`` by index, replace the
  hard state. Stop if it fails.
- Process one ``Ready`` at a time. The other methods may be called during a save.
- After a crash, pass what is on disk as ``Restored``, and the index that the state machine has reached as ``applied``.
- ``ready.fetch`` names a peer and an index. Copy the peer's state as of that index or later, save it and clear the log,
  then ``step(SnapshotInstalled(index, term))`` or ``step(SnapshotFailed())``. A Paxos log must keep the entries after
  the snapshot.
- A member that has lost its disk uses its negated number, and follows but never votes. The leader learns of it through
  ``step(LearnerSeen(-node))``.
- ``MESSAGES`` in each core's ``messages`` module converts tuples of messages to bytes and back.
"""
