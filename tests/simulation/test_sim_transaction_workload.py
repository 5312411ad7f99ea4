"""The random transactions of a client are valid, and leave no key behind."""

from __future__ import annotations

from typing import Any

from twisted_kv.simulation.runner.transaction_workload import TransactionClient
from twisted_kv.simulation.world import World
from twisted_kv.state_machine.transaction_checks import check_transaction
from twisted_kv.state_machine.transactions import TRANSACTIONS, Step


def test_random_transactions_are_valid_and_all_their_keys_expire() -> None:
    world, clerk = World(1), object()
    make_clerk: Any = lambda: clerk  # noqa: E731
    client = TransactionClient(make_clerk, "{a}/", world.clock, world.random_for("ranger"), 5.0)
    drawn = [client._draw_transaction(0.2) for _ in range(200)]
    assert {any(step.steps for step in each.then + each.otherwise) for each in drawn} == {False, True}
    for transaction in drawn:
        assert check_transaction("{a}/", TRANSACTIONS.encode(transaction), 100, 10) is None
        puts = [part for part in transaction.parts() if isinstance(part, Step) and part.verb == "p"]
        assert all(put.ttl_ms for put in puts)
