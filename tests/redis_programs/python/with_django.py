import time

import django
from django.conf import settings
from django.core.cache import cache, caches
from django.http import HttpResponse
from django.test import RequestFactory
from django.views.decorators.cache import cache_page
from steps import URL, URLS, same, step, together

locations = {"default": URL, **{str(n): url for n, url in enumerate(URLS)}}
backend = "django.core.cache.backends.redis.RedisCache"
settings.configure(
    ALLOWED_HOSTS=["*"],
    CACHES={name: {"BACKEND": backend, "LOCATION": url} for name, url in locations.items()},
)
django.setup()


@step("get and set")
def _():
    cache.set("greeting", "hello", 30)
    same([cache.add("greeting", "other"), cache.get("greeting")], [False, "hello"])
    same([cache.touch("greeting", 60), cache.delete("greeting")], [True, True])
    same([cache.get_or_set("greeting", "new"), cache.get("greeting")], ["new", "new"])


@step("cache_page")
def _():
    view = cache_page(60)(lambda request: HttpResponse(str(time.time_ns())))
    same(len({view(RequestFactory().get("/")).content for _ in range(3)}), 1)


@step("concurrent incr")
def _():
    cache.set("visits", 0)
    same(sorted(together(lambda node: caches[str(node)].incr("visits"), 100)), [*range(1, 301)])


@step("set_many of 12,000")
def _():
    many = {f"many:{n}": n for n in range(12_000)}
    cache.set_many(many, 300)
    same(cache.get_many(many), many)


@step("clear")
def _():
    cache.clear()
    same(cache.get_many(["greeting", "visits", "many:1"]), {})
