import asyncio

import fastapi
import httpx
from fastapi_cache import FastAPICache
from fastapi_cache.backends.redis import RedisBackend
from fastapi_cache.decorator import cache
from redis import asyncio as aioredis
from where import URL

app, calls = fastapi.FastAPI(), []


@app.get("/")
@cache(expire=60)
async def index():
    calls.append(1)
    return {"n": len(calls)}


async def main():
    FastAPICache.init(RedisBackend(aioredis.from_url(URL)), prefix="fastapi-cache")
    client = httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://app")
    assert [(await client.get("/")).json()["n"] for _ in range(2)] == [1, 1]
    print("cached", flush=True)
    await FastAPICache.clear()
    assert (await client.get("/")).json()["n"] == 2


asyncio.run(main())
