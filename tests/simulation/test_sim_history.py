"""The record of client calls."""

from twisted_kv.simulation.checkers.history import NEVER, CallHistory


def test_events_are_numbered_in_the_order_of_real_time():
    history = CallHistory()
    first = history.begin("a", "append", "k", "x", 0.0)
    second = history.begin("b", "get", "k", None, 0.0)
    history.succeeded(second, "")
    history.succeeded(first, None)
    assert first.invoked < second.invoked < second.returned < first.returned


def test_a_failed_call_is_removed_and_an_unknown_one_has_no_return():
    history = CallHistory()
    history.failed(history.begin("a", "put", "k", "x", 0.0))
    unknown = history.begin("a", "put", "k", "y", 0.0)
    history.unknown(unknown)
    assert history.by_key() == {"k": [unknown]}
    assert unknown.returned == NEVER
    assert not unknown.known
    assert history.failed_count == 1


def test_calls_without_a_result_are_open():
    history = CallHistory()
    hanging = history.begin("a", "get", "k", None, 0.0)
    history.succeeded(history.begin("b", "get", "j", None, 0.0), None)
    assert history.open == [hanging]
    assert len(history) == 2


def test_each_event_is_reported_with_its_number():
    events = []
    history = CallHistory(lambda client, text: events.append((client, text)))
    history.succeeded(history.begin("a", "put", "k", "v" * 100, 0.0), None)
    history.failed(history.begin("a", "get", "k", None, 0.0))
    history.unknown(history.begin("b", "delete", "k", None, 0.0))
    shown = f"'{'v' * 40}…'"
    assert events == [
        ("a", f"[1 put(k, {shown})"),
        ("a", f"[1 put(k, {shown}) 2] -> None"),
        ("a", "[3 get(k)"),
        ("a", "[3 get(k) failed]"),
        ("b", "[4 delete(k)"),
        ("b", "[4 delete(k) unknown]"),
    ]


def test_after_a_loss_only_the_writes_that_remain_have_a_known_outcome():
    """And a call that was in flight can return what was true before."""
    history = CallHistory()
    for argument in ("kept", "lost"):
        history.succeeded(history.begin("a", "append", "k", argument, 0.0), None)
    history.succeeded(history.begin("a", "get", "k", None, 0.0), "keptlost")
    history.succeeded(history.begin("a", "get", "other", None, 0.0), None)
    reading, writing = history.begin("b", "get", "k", None, 0.0), history.begin("c", "append", "k", "new", 0.0)
    history.lose(lambda key: key == "k", lambda call: call.argument == "lost")
    history.succeeded(reading, "keptlost")
    history.succeeded(writing, None)
    assert [(call.argument, call.known) for call in history.by_key()["k"]] == [
        ("kept", True),
        ("lost", False),
        ("new", False),
    ]
    assert len(history.by_key()["other"]) == 1 and history.open == []
    ((name, before),) = history.before_losses.items()
    assert name == "k until 10"
    assert [(call.verb, call.known) for call in before] == [("append", True)] * 2 + [("get", True), ("get", False)] + [
        ("append", False)
    ]
