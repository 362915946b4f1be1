import time
from itertools import count

from dogpile.cache import make_region
from dogpile.cache.api import NO_VALUE
from steps import URL, URLS, same, step, together


def region_at(url, **more):
    arguments = {"url": url, "redis_expiration_time": 7200, **more}
    return make_region().configure("dogpile.cache.redis", 3600, arguments)


region = region_at(URL)
calls = count()


@step("cache_on_arguments")
def _():
    load = region.cache_on_arguments()(lambda user: next(calls))
    same([load(1), load(1), load(2)], [0, 0, 1])
    load.invalidate(1)
    same(load(1), 2)


@step("many keys")
def _():
    region.set_multi({"a": 1, "b": 2})
    region.delete_multi(["a"])
    same(region.get_multi(["a", "b"]), [NO_VALUE, 2])


@step("distributed_lock")
def _():
    def make():
        time.sleep(0.3)
        return next(calls)

    regions = [region_at(url, distributed_lock=True, thread_local_lock=False) for url in URLS]
    same(len(set(together(lambda node: regions[node].get_or_create("slow", make)))), 1)
