from itertools import count

from fastapi import FastAPI
from fastapi_cache import FastAPICache
from fastapi_cache.backends.redis import RedisBackend
from fastapi_cache.decorator import cache
from httpx import ASGITransport, AsyncClient
from redis.asyncio import Redis
from steps import URL, same, step

app = FastAPI()
FastAPICache.init(RedisBackend(Redis.from_url(URL)), prefix="fastapi-cache")
browser = AsyncClient(transport=ASGITransport(app), base_url="http://test")
calls = count()


@app.get("/")
@cache(expire=60)
async def index():
    return next(calls)


@step("@cache")
async def _():
    first, second = await browser.get("/"), await browser.get("/")
    same([first.json(), second.json(), second.headers["X-FastAPI-Cache"]], [0, 0, "HIT"])


@step("clear")
async def _():
    await FastAPICache.clear()
    same((await browser.get("/")).json(), 1)
