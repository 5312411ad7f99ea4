import txredisapi
from twisted.internet import defer, task
from where import DB, HOST, PORT


async def main():
    client = await txredisapi.ConnectionPool(HOST, PORT, dbid=DB)
    await client.set("foo", "bar", expire=30)
    assert (
        await client.get("foo") == "bar"
        and await client.incr("n") == 1
        and await client.mget(["foo", "n"]) == ["bar", 1]
    )
    await client.disconnect()


task.react(lambda _: defer.ensureDeferred(main()))
