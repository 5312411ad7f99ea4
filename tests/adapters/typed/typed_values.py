"""A user's program with typed values, for the type checker; every ignored line must be an error."""

from dataclasses import dataclass
from typing import Any, assert_type

import twisted_kv
from twisted_kv import asyncio, blocking


@dataclass
class User:
    name: str


def with_threads(clerk: blocking.Clerk, tx: blocking.Tx) -> None:
    users = assert_type(clerk.typed(User), blocking.TypedClerk[User])
    assert_type(users.get("ann"), User | None)
    assert_type(users.get("ann", User("")), User)
    assert_type(users.get_in(tx, "ann"), User | None)
    assert_type(users.get_many(["ann"]), dict[str, User])
    assert_type(next(users.items()), tuple[str, User])
    assert_type(clerk.typed(list[User]).get("all"), list[User] | None)
    if entry := users.entry("ann"):
        assert_type(entry.value, User)
    users.put("ann", "text")  # type: ignore[arg-type]
    users.put("ann", User("Ann"), tll=5)  # type: ignore[call-arg]
    users.queue("q").put("text")  # type: ignore[arg-type]
    clerk.queue("q").put(User("Ann"))  # type: ignore[arg-type]
    assert_type(clerk.queue("q").next().value, Any)
    queue: blocking.JobQueue[User] = users.queue("q")
    for job in queue:
        with job:
            assert_type(job.value, User)
            job.give_back(value="text")  # type: ignore[arg-type]
    with users.live_dict("user/") as live:
        assert_type(live["ann"], User)


async def with_asyncio(clerk: asyncio.Clerk) -> None:
    users = clerk.typed(User)
    assert_type(await users.get("ann"), User | None)
    assert_type(await users.update("ann", lambda user: user), User | None)
    await users.queue("q").put("text")  # type: ignore[arg-type]
    async for job in users.queue("q"):
        assert_type(job.value, User)
    async with users.live_dict("user/") as live:
        assert_type(live.get("ann"), User | None)


async def with_deferreds(clerk: twisted_kv.Clerk) -> None:
    users = clerk.typed(User)
    assert_type(await users.get("ann"), User | None)
    await users.queue("q").put("text")  # type: ignore[arg-type]
    async for _, user in users.items():
        assert_type(user, User)
    async for job in users.queue("q"):
        assert_type(job.value, User)
    async with users.live_dict("user/") as live:
        assert_type(live.copy(), dict[str, User])
