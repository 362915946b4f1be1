"""Every call meets a large value, in both clients; and values as files."""

from __future__ import annotations

import asyncio
import gc
import io
import zipfile
from collections.abc import Iterator
from random import Random
from typing import Any

import numpy
import pytest

from tests.harness.cluster import wait_until
from tests.harness.served_cluster import ServedCluster
from tests.harness.small_parts import small_parts
from tests.harness.stores import StoreUnderTest
from tests.integration.both_clients import Make
from tiercluster import Client, errors
from tiercluster.cluster.protocol.messages import Kind, Via
from tiercluster.contrib.signing import SignedCodec

PIECE = 10_000
LARGE, OTHER = Random(1).randbytes(20 * PIECE), Random(2).randbytes(9 * PIECE)


@pytest.fixture(autouse=True)
def _small() -> Iterator[None]:
    with small_parts(PIECE):
        yield


@pytest.mark.slow
def test_large_values_of_each_kind_come_back_as_they_were(client: Any) -> None:
    for value in (LARGE, LARGE[: 9 * PIECE + 1], LARGE.hex(), {"a": [LARGE, 1]}):
        assert client.set("k", value)
        assert (found := client.get("k")) == value
        assert type(found) is type(value)
    client.set("k" * 1024, array := numpy.arange(30_000.0))
    found = client.get("k" * 1024)
    found += 1
    assert (found == array + 1).all()


@pytest.mark.slow
def test_the_calls_on_one_key_treat_a_large_value_like_any(client: Any) -> None:
    assert (client.replace("k", LARGE), client.add("k", LARGE, 100)) == (False, True)
    assert (client.add("k", OTHER), client.add("k", 1)) == (False, False)
    item = client.gets("k")
    assert (item.value, 90 < item.ttl <= 100, client.exists("k")) == (LARGE, True, True)
    assert client.cas("k", OTHER, item.version) is True
    assert client.cas("k", LARGE, item.version) is False
    assert client.touch("k", 50)
    assert 40 < client.ttl("k") <= 50
    with pytest.raises(errors.SerializationError, match="not an integer"):
        client.incr("k")
    assert (client.get("k"), client.replace("k", LARGE), client.get("k")) == (OTHER, True, LARGE)
    assert (client.delete("k"), client.get("k")) == (True, None)


@pytest.mark.slow
def test_large_and_small_values_mix_in_the_calls_on_many_keys(cache: Client) -> None:
    values = {"a": LARGE, "b": 1, "c": OTHER}
    assert cache.set_many(values) == []
    assert list(cache.get_many(["a", "x", "b", "c"]).items()) == list(values.items())
    assert (cache.add("c", LARGE), cache.add("d", OTHER)) == (False, True)
    assert (sorted(cache.scan()), cache.clear()) == (["a", "b", "c", "d"], 4)


@pytest.mark.slow
def test_a_large_result_is_computed_once_until_its_tag_is_invalidated(make: Make) -> None:
    client = make()
    made: list[int] = []
    for _ in range(3):
        found = client.get_or_set("k", lambda: made.append(1) or LARGE, lock=True, tags=["t"])
        assert (found, len(made)) == (LARGE, 1)
    client.invalidate_tag("t")
    assert client.get("k") is None


def test_a_cached_function_keeps_a_large_result(cache: Client) -> None:
    made = []
    function = cache.cached(60, key="k", stale=1)(lambda: made.append(1) or LARGE)
    assert (function(), function(), len(made)) == (LARGE, LARGE, 1)


@pytest.mark.slow
def test_an_overwrite_that_fails_in_silence_hides_the_old_value(triple: ServedCluster) -> None:
    with Client(triple.address, on_error="miss", timeout=0.1) as client:
        wait_until(lambda: client.set_many({"a": 1, "b": 2}) == [], "they are stored")
        for node in triple.nodes.values():
            node.script(Kind.MOVE_PART, lambda request: None)
        assert client.set_many({"a": OTHER, "b": OTHER}) == ["a", "b"]
        assert client.get_many(["a", "b"]) == {}


# --- files ----------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("content", [b"", b"small", OTHER[: 8 * PIECE], LARGE], ids=len)
def test_a_file_is_the_same_value_as_bytes_are(cache: Client, content: bytes) -> None:
    with cache.open("k", "wb", 100, tags=["t"]) as file:
        for at in range(0, len(content), 7000):
            file.write(memoryview(content)[at : at + 7000])
        assert (file.tell(), cache.get("k")) == (len(content), None)
    assert (cache.get("k"), 90 < cache.ttl("k") <= 100) == (content, True)
    with cache.open("k") as file:
        assert file.read(3) + file.read() == content
    cache.invalidate_tag("t")
    with pytest.raises(KeyError):
        cache.open("k")


@pytest.mark.slow
def test_a_file_seeks_like_any_and_fetches_little_for_it(
    caller: Client, triple: ServedCluster
) -> None:
    caller.set("k", LARGE)
    with caller.open("k") as file:
        file.seek(-10, io.SEEK_END)
        assert file.read() == LARGE[-10:]
        moves = [
            request.fields for n in triple.nodes.values() for request in n.asked(Kind.MOVE_PART)
        ]
        reads = [move for move in moves if move.via == Via.RELAY and not move.is_write]
        assert [read.end - read.start for read in reads] == [PIECE]
        random, model = Random(3), io.BytesIO(LARGE)
        for _ in range(20):
            at, size = random.randrange(len(LARGE) + PIECE), random.randrange(3 * PIECE)
            assert (file.seek(at), file.read(size)) == (model.seek(at), model.read(size))


def test_libraries_write_and_read_through_files(cache: Client) -> None:
    with cache.open("k", "wb") as file, zipfile.ZipFile(file, "w") as archive:
        archive.writestr("a", LARGE)
    with cache.open("k") as file, zipfile.ZipFile(file) as archive:
        assert archive.read("a") == LARGE
    with cache.open("k", "wb") as file:
        numpy.save(file, array := numpy.arange(30_000).reshape(3, -1))
    with cache.open("k") as file:
        assert (numpy.load(file) == array).all()


@pytest.mark.slow
def test_a_file_that_is_not_closed_in_good_order_stores_nothing(cache: Client) -> None:
    def fail(file: Any, content: Any) -> None:
        with file:
            file.write(content)
            raise ZeroDivisionError

    cache.set("k", b"old")
    with pytest.raises(ZeroDivisionError):
        fail(cache.open("k", "wb"), LARGE)
    with pytest.raises(ZeroDivisionError):
        fail(io.TextIOWrapper(cache.open("k", "wb"), "utf-8"), "half")
    cache.open("k", "wb").write(b"dropped")
    gc.collect(0)
    assert cache.get("k") == b"old"
    try:
        cache.open("absent")
    except KeyError:
        file = cache.open("absent", "wb")
        file.close()
    assert cache.get("absent") == b""
    with pytest.raises(ValueError, match="closed"):
        file.write(b"late")


@pytest.mark.parametrize("wrap", [io.BufferedWriter, lambda file: io.TextIOWrapper(file, "utf-8")])
def test_a_wrapper_that_is_dropped_leaves_its_file_open(cache: Client, wrap: Any) -> None:
    cache.set("k", b"old")
    with cache.open("k", "wb") as file:
        file.write(b"half")
        wrap(file)
        assert cache.get("k") == b"old"
        wrap(file).close()
        assert cache.get("k") == b"half"


def test_a_file_whose_write_has_failed_cannot_be_stored(
    caller: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    with pytest.raises(errors.ValueTooLarge):
        caller.open("k", "wb", size=2**40)
    monkeypatch.setattr("tiercluster.cluster.large.upload.DISK_SHARE", 0.0)
    file = caller.open("k", "wb")
    with pytest.raises(errors.ValueTooLarge):
        file.write(LARGE)
    with pytest.raises(errors.Unavailable, match="earlier write"):
        file.close()


@pytest.mark.slow
def test_only_plain_bytes_are_files(caller: Client, triple: ServedCluster) -> None:
    caller.set("k", LARGE.hex())
    with pytest.raises(errors.SerializationError, match="not bytes"):
        caller.open("k")
    with pytest.raises(ValueError, match="'rb' or 'wb'"):
        caller.open("k", "w")
    with (
        Client(triple.address, serializer=SignedCodec("s" * 16, "pickle")) as signing,
        pytest.raises(errors.SerializationError, match="signed"),
    ):
        signing.open("k")


@pytest.mark.slow
def test_a_file_of_the_asyncio_client_is_written_and_read(store: StoreUnderTest) -> None:
    async def use() -> None:
        async with store.async_client() as client:
            async with await client.open("k", "wb") as file:
                assert await file.write(LARGE) == file.tell() == len(LARGE)
            async with await client.open("k") as file:
                file.seek(5)
                assert (await file.read(5), await file.read()) == (LARGE[5:10], LARGE[10:])
                with pytest.raises(io.UnsupportedOperation):
                    await file.write(b"")

    asyncio.run(use())
