import asyncio

from channels_redis.core import RedisChannelLayer
from where import URL


async def main():
    layer = RedisChannelLayer(hosts=[URL])
    name = await layer.new_channel()
    await layer.group_add("chat", name)
    await layer.send(name, {"type": "hello"})
    assert (await layer.receive(name))["type"] == "hello"
    await layer.group_send("chat", {"type": "all"})
    assert (await layer.receive(name))["type"] == "all"
    await layer.group_discard("chat", name)


asyncio.run(main())
