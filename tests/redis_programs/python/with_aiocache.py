from itertools import count

from aiocache import Cache, cached
from aiocache.lock import OptimisticLock, OptimisticLockError, RedLock
from steps import PORTS, same, step

caches = [Cache(Cache.REDIS, port=port, namespace="main") for port in PORTS]
cache, other, _ = caches
calls = count()


@step("get and set")
async def _():
    await cache.multi_set([("a", 1), ("b", [2])], ttl=60)
    same(await other.multi_get(["a", "b"]), [1, [2]])
    same([await cache.increment("a", 2), await cache.delete("b")], [3, 1])


@step("@cached")
async def _():
    @cached(ttl=60, cache=Cache.REDIS, port=PORTS[0])
    async def load(user):
        return next(calls)

    same([await load(1), await load(1), await load(2)], [0, 0, 1])


@step("RedLock")
async def _():
    async with RedLock(cache, "job", lease=60):
        same(await other.exists("job-lock"), True)
    same(await other.exists("job-lock"), False)


@step("OptimisticLock")
async def _():
    await cache.set("key", "first")
    async with OptimisticLock(cache, "key") as lock:
        await lock.cas("second", ttl=60)
    async with OptimisticLock(cache, "key") as lock:
        await other.set("key", "third")
        try:
            await lock.cas("lost")
        except OptimisticLockError:
            same(await cache.get("key"), "third")
        else:
            raise AssertionError("the other's write was overwritten")


@step("clear")
async def _():
    await cache.clear(namespace="main")
    same(await cache.get("a"), None)
