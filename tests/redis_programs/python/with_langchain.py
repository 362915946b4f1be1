from langchain_community.cache import RedisCache
from langchain_community.storage import RedisStore
from langchain_core.language_models import FakeListLLM
from redis import Redis
from steps import URL, same, step


def keeps_documents(store):
    store.mset([("a", b"1"), ("b", b"2")])
    same(store.mget(["a", "b"]), [b"1", b"2"])
    store.mdelete(["a"])
    same(list(store.yield_keys()), ["b"])


@step("RedisStore")
def _():
    keeps_documents(RedisStore(client=Redis.from_url(URL), namespace="documents", ttl=60))


@step("RedisStore from a URL")
def _():
    keeps_documents(RedisStore(redis_url=URL, namespace="others", ttl=60))


@step("RedisCache")
def _():
    model = FakeListLLM(responses=["first", "second"], cache=RedisCache(Redis.from_url(URL)))
    same([model.invoke("A joke?"), model.invoke("A joke?")], ["first", "first"])
