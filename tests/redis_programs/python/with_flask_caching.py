from itertools import count

from flask import Flask
from flask_caching import Cache
from steps import URL, same, step

app = Flask(__name__)
cache = Cache(app, config={"CACHE_TYPE": "RedisCache", "CACHE_REDIS_URL": URL})
calls = count()


@app.get("/")
@cache.cached(timeout=50)
def index():
    return str(next(calls))


@cache.memoize(timeout=50)
def report(year):
    return year, next(calls)


@step("cached views")
def _():
    same([app.test_client().get("/").text for _ in range(2)], ["0", "0"])


@step("memoize")
def _():
    first = report(2026)
    same(report(2026), first)
    cache.delete_memoized(report)
    assert report(2026) != first


@step("get and set")
def _():
    cache.set_many({"a": 1, "b": [2]})
    same([cache.add("a", 3), cache.get_many("a", "b")], [False, [1, [2]]])
    cache.delete("a")
    same([cache.has("a"), cache.has("b")], [False, True])


@step("clear of 25,000 keys")
def _():
    many = {f"many:{n}": n for n in range(25_000)}
    same(len(cache.set_many(many)), 25_000)
    same(cache.clear(), True)
    same(set(cache.get_many(*many)), {None})
