import django
from django.conf import settings
from django.contrib.sessions.backends.cache import SessionStore
from django.core.cache import cache, caches
from steps import URL, URLS, same, step, together

locations = {"default": URL, "one": f"{URL}/1", **{str(n): url for n, url in enumerate(URLS)}}
backend = "django_redis.cache.RedisCache"
settings.configure(
    SECRET_KEY="secret",
    CACHES={name: {"BACKEND": backend, "LOCATION": url} for name, url in locations.items()},
)
django.setup()


@step("get and set")
def _():
    cache.set("user", {"name": "Ada"})
    same(cache.get("user"), {"name": "Ada"})
    same([cache.set("user", "other", nx=True), cache.delete("user")], [False, True])
    same(cache.get("user"), None)


@step("ttl")
def _():
    cache.set("foo", "value", timeout=100)
    assert 50 < cache.ttl("foo") <= 100
    cache.persist("foo")
    same(cache.ttl("foo"), None)
    cache.expire("foo", timeout=500)
    assert 400_000 < cache.pttl("foo") <= 500_000


@step("keys and delete_pattern")
def _():
    cache.set_many({f"foo_{n}": n for n in range(50)})
    same([len(cache.keys("foo_*")), len(set(cache.iter_keys("foo_*")))], [50, 50])
    same([cache.delete_pattern("foo_*"), cache.get("foo")], [50, "value"])


@step("sessions")
def _():
    session = SessionStore()
    session["user"] = 7
    session.save()
    same(SessionStore(session.session_key)["user"], 7)


@step("database 1")
def _():
    caches["one"].set("foo", "other")
    same([caches["one"].get("foo"), cache.get("foo")], ["other", "value"])
    caches["one"].clear()
    same([caches["one"].get("foo"), cache.get("foo")], [None, "value"])


@step("lock")
def _():
    def count(node):
        mine = caches[str(node)]
        with mine.lock("lock", sleep=0.01, blocking_timeout=20):
            mine.set("guarded", mine.get("guarded", 0) + 1)

    together(count, times=10)
    same(cache.get("guarded"), 30)


@step("concurrent incr")
def _():
    cache.set("visits", 0)
    same(sorted(together(lambda node: caches[str(node)].incr("visits"), 333)), [*range(1, 1000)])


@step("set_many of 12,000")
def _():
    many = {f"many:{n}": n for n in range(12_000)}
    cache.set_many(many)
    same(cache.get_many(many), many)
    same(cache.delete_many(many), 12_000)
