import asyncio
from itertools import count

from cashews import Cache, RateLimitError
from steps import URLS, gathered, same, step

caches = [Cache() for _ in URLS]
for each, url in zip(caches, URLS, strict=True):
    each.setup(url, socket_timeout=10)
cache = caches[0]
calls = count()


async def load(user):
    return next(calls)


async def is_allowed(limited):
    try:
        await limited(1)
    except RateLimitError:
        return False
    return True


@step("@cache")
async def _():
    cached = cache(ttl="1h", key="user:{user}")(load)
    same([await cached(1), await cached(1), await cached(2)], [0, 0, 1])


@step("delete_match")
async def _():
    await cache.set_many({"page:1": "a", "page:2": "b", "other": "c"}, expire=60)
    await cache.delete_match("page:*")
    same(await cache.get_many("page:1", "page:2", "other"), (None, None, "c"))


@step("rate_limit")
async def _():
    limited = [each.rate_limit(limit=10, period="1h")(load) for each in caches]
    same(sum(await gathered(lambda node: is_allowed(limited[node]), times=10)), 10)


@step("locked")
async def _():
    async def visit():
        await cache.set("guarded", await cache.get("guarded", 0) + 1)

    locked = [each.locked(key="lock", ttl="1h")(visit) for each in caches]
    await asyncio.wait_for(gathered(lambda node: locked[node](), times=5), 20)
    same(await cache.get("guarded"), 15)


@step("delete_tags")
async def _():
    cached = cache(ttl="1h", key="item:{user}", tags=["items"])(load)
    old = await cached(1)
    await cache.delete_tags("items")
    assert await cached(1) != old, "the old value is still there"


@step("slice_rate_limit")
async def _():
    limited = cache.slice_rate_limit(limit=3, period="1h")(load)
    same([await is_allowed(limited) for _ in range(5)], [True, True, True, False, False])
