"""The loss of a lease fires the Deferreds of all that still wait for it."""

import pytest

from twisted_kv.client.calls import leases


def test_a_loss_can_be_awaited_while_the_collector_cancels_an_earlier_wait(monkeypatch: pytest.MonkeyPatch) -> None:
    loss, fired = leases.Loss(), []
    kept, dropped = loss.wait(), loss.wait().addErrback(lambda _: None)
    has_callbacks = leases.has_callbacks
    monkeypatch.setattr(leases, "has_callbacks", lambda each: dropped.cancel() or has_callbacks(each))
    for waiting in (loss.wait(), kept):
        waiting.addCallback(fired.append)
    loss.happen()
    assert len(fired) == 2
