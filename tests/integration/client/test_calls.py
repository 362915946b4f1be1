"""Compound calls over sockets: the same tests for Client and AsyncClient."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from tests.harness.stores import StoreUnderTest
from tests.integration.both_clients import Make
from tiercluster import Client


def test_invalidate_tag_reaches_all_values_with_it(make: Make) -> None:
    client, other = make(), make()
    assert client.set("a", 1, tags=["x", "y"]) is True
    assert client.set("b", 2, 60, tags=["y"]) is True
    assert other.get_or_set("c", lambda: 3, tags=["x"], lock=True) == 3
    assert client.get_many("abc") == {"a": 1, "b": 2, "c": 3}
    assert other.invalidate_tag("x") == 1
    assert client.get_many("abc") == {"b": 2}
    assert [client.get(key) for key in "abc"] == [None, 2, None]
    assert client.exists("a") is False
    assert sorted(client.scan()) == ["a", "b", "c"], "they take room until something replaces them"
    assert client.clear() == 3


def test_set_many_and_add_take_tags_and_an_invalidated_key_can_be_added_again(client: Any) -> None:
    assert client.set_many({"a": 1, "b": b"2"}, tags=iter(["x"])) == []
    assert client.add("c", 3, tags=["x"]) is client.add("d", 4, tags=["y"]) is True
    assert client.get_many("abcd") == {"a": 1, "b": b"2", "c": 3, "d": 4}
    client.invalidate_tag("x")
    assert client.get_many("abcd") == {"d": 4}
    assert client.add("a", 5) is True
    adds = [("a", 6), ("b", 6, 60), ("d", 6), ("e", 6), ("b", 7)]
    assert [client.add(*arguments) for arguments in adds] == [False, True, False, True, False]
    assert client.get_many("abcde") == {"a": 5, "b": 6, "d": 4, "e": 6}
    assert 0 < client.ttl("b") <= 60


def test_in_tells_whether_a_key_exists(store: StoreUnderTest) -> None:
    with store.client() as client:
        client.set("none", None)
        assert ("none" in client, "absent" in client) == (True, False)
    asynchronous: Any = store.async_client()
    with pytest.raises(TypeError, match=r"await client\.exists\(key\)"):
        assert "none" in asynchronous


def test_a_function_given_as_the_ttl_is_not_taken_for_the_one_to_cache() -> None:
    with Client("127.0.0.1:1") as client, pytest.raises(TypeError, match="a TTL must be a number"):
        client.cached(ttl=lambda result: 60)(lambda x: x)


def test_cached_refuses_two_ttls() -> None:
    with Client("127.0.0.1:1") as client, pytest.raises(TypeError, match="multiple values"):
        client.cached(60, ttl=5)


def test_cached_needs_no_parentheses(store: StoreUnderTest) -> None:
    async def test() -> None:
        async with store.async_client() as client:

            @client.cached
            async def triple(x: int) -> int:
                return 3 * x

            assert await triple(2) == await client.get(triple.key_for(2)) == 6

    asyncio.run(test())
    with store.client(default_ttl=60) as client:

        @client.cached
        def double(x: int) -> int:
            return 2 * x

        assert double(2) == client.get(double.key_for(2)) == 4
        assert 0 < (client.ttl(double.key_for(2)) or 0) <= 60


def test_cached_keeps_the_options_that_are_given_beside_the_function(store: StoreUnderTest) -> None:
    prices = [4, 3, 2, 1]

    async def fetch() -> int:
        return prices.pop()

    async def test() -> None:
        async with store.async_client() as client:
            price = client.cached(fetch, key="fetched", tags=["prices"])
            assert [await price(), await price()] == [1, 1]
            await client.invalidate_tag("prices")
            assert await price() == 2

    asyncio.run(test())
    with store.client() as client:
        price = client.cached(lambda: prices.pop(), key="price", tags=["prices"])
        assert price() == client.get("price") == 3
        client.invalidate_tag("prices")
        assert price() == 4


def test_a_pattern_finds_and_deletes_the_same_keys_as_in_redis(client: Any) -> None:
    client.set_many(dict.fromkeys(["user:1:name", "user:2:name", "user:1:age", "us*r", "b"], 1))
    client.set(b"user:\xff:name", 1)
    names = [f"user:{name}:name" for name in ("1", "2", "\udcff")]
    assert sorted(client.scan(match="user:*:name")) == names
    assert list(client.scan(match="us\\*?")) == ["us*r"]
    assert list(client.scan("user:1", match="*:a[a-h]e")) == ["user:1:age"]
    assert len(list(client.scan(match="*", limit=2))) == 2
    assert client.delete_pattern("user:?:name") == 3
    assert client.delete_pattern("us*") == 2
    assert list(client.scan()) == ["b"]


@pytest.mark.slow
def test_more_keys_than_a_page_are_deleted_by_pattern(client: Any) -> None:
    client.set_many({f"k{i}": i for i in range(2500)})
    assert client.delete_pattern("*[0-4]") == 1250
    assert len(list(client.scan())) == 1250


class Shop:
    """Has cached methods of both kinds; they count their calls."""

    def __init__(self, client: Client, name: str) -> None:
        self.name, self.calls = name, 0
        type(self).price = client.cached(60, "{self.name}:{item}", tags=["{self.name}"])(price)


def price(self: Shop, item: str) -> int:
    self.calls += 1
    return self.calls


def test_a_cached_method_knows_its_object(store: StoreUnderTest) -> None:
    with store.client() as client:
        shop, other = Shop(client, "a"), Shop(client, "b")
        assert [shop.price("tea"), shop.price("tea"), other.price("tea")] == [1, 1, 1]
        assert shop.price.key_for("tea") == "a:tea"
        assert shop.price.refresh("tea") == 2
        assert shop.price.invalidate("tea") is True
        assert shop.price.invalidate("tea") is False
        assert [shop.price("tea"), other.price("tea")] == [3, 1]
        client.invalidate_tag("a")
        assert [shop.price("tea"), other.price("tea")] == [4, 1]


def test_a_cached_coroutine_method_knows_its_object(store: StoreUnderTest) -> None:
    async def test() -> None:
        async with store.async_client() as client:

            class Counter:
                calls = 0

                @client.cached(60, key="{self.__class__.__name__}:{by}", stale=5)
                async def count(self, by: int) -> int:
                    self.calls += by
                    return self.calls

            counter = Counter()
            assert [await counter.count(2), await counter.count(2)] == [2, 2]
            assert counter.count.key_for(2) == "Counter:2"
            assert await counter.count.refresh(2) == 4

    asyncio.run(test())
