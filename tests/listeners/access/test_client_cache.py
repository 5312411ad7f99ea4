"""One Clerk per caller, up to a limit."""

from twisted.internet.defer import Deferred, succeed

from twisted_kv.listeners.access.client_cache import CALLERS_KEPT, IDLE_SECONDS, ClientCache, FunctionCache


class Clerk:
    def __init__(self, caller: str, closed: list[str]) -> None:
        self.caller = caller
        self._closed = closed

    def close(self) -> Deferred[None]:
        self._closed.append(self.caller)
        return succeed(None)


def make_cache(closed: list[str], callers: list[str], **options: int) -> FunctionCache:
    def make(caller: str) -> Clerk:
        callers.append(caller)
        return Clerk(caller, closed)

    return FunctionCache(make, lambda clerk: {"who": lambda: clerk.caller}, **options)


def test_each_caller_has_one_clerk() -> None:
    closed: list[str] = []
    names: list[str] = []
    cache = make_cache(closed, names)
    for caller in ("", "user:bob", "", "user:bob"):
        assert cache.names(caller)["who"]() == caller
    assert names == ["", "user:bob"]
    cache.close()
    assert closed == ["", "user:bob"]


def test_the_least_recently_used_clerk_is_closed() -> None:
    closed: list[str] = []
    names: list[str] = []
    cache = make_cache(closed, names, callers_max=2)
    for caller in ("a", "b", "a", "c"):
        cache.names(caller)
    assert closed == ["b"]
    cache.names("b")
    assert closed == ["b", "a"]
    assert names == ["a", "b", "c", "b"]


def test_users_who_take_turns_keep_their_clerks_until_they_are_idle() -> None:
    closed: list[str] = []
    now, callers = 0.0, [f"user:{number}" for number in range(3 * CALLERS_KEPT)]
    cache = ClientCache(lambda caller: Clerk(caller, closed), now=lambda: now)
    for caller in callers * 2:
        cache.client(caller)
    assert closed == []
    now += IDLE_SECONDS + 1
    cache.client(callers[-1])
    assert closed == callers[:-CALLERS_KEPT]


def test_a_clerk_with_pending_calls_stays_open() -> None:
    """A call may wait for long, such as a watch. Its Clerk is closed afterwards."""
    closed: list[str] = []
    answers: dict[str, Deferred[str]] = {caller: Deferred() for caller in "abcd"}
    cache = FunctionCache(
        lambda caller: Clerk(caller, closed), lambda clerk: {"watch": lambda: answers[clerk.caller]}, 2
    )
    calls = [cache.names(caller)["watch"]() for caller in "abcd"]
    assert closed == []
    answers["b"].callback("changed")
    assert closed == ["b"]
    answers["a"].callback("changed")
    assert closed == ["b", "a"]
    answers["c"].callback("changed")
    assert closed == ["b", "a"] and not calls[3].called
