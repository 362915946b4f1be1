"""Compressed values on real nodes: over channels, in the disk cache, and through archives."""

from __future__ import annotations

import asyncio
import re
import threading
import zipfile
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from tests.harness.cluster import ClusterUnderTest
from tests.harness.process import WAIT_TIMEOUT_S
from tests.harness.samples import mixed, prose
from tiercluster import AsyncClient, Client, export_archive, import_archive, local
from tiercluster.client.archives import container
from tiercluster.cluster.large.channels import Channel
from tiercluster.cluster.protocol import round_trip
from tiercluster.operations import compression

MIB = 2**20
SECRET = "a secret of at least sixteen bytes"
VALUES = {"entry": prose(1, 100_000), "file": mixed(2, 3 * MIB), "parts": mixed(3, 30 * MIB)}


class Model:
    """Has a custom `__reduce__`, so only a pickle can store it."""

    def __init__(self, weights: bytes) -> None:
        self.weights = weights

    def __reduce__(self) -> tuple[Any, ...]:
        return Model, (self.weights,)


def fit(name: str) -> Model:
    return Model(VALUES[name])


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ClusterUnderTest]:
    directory = tmp_path_factory.mktemp("server")
    with ClusterUnderTest(directory, nodes=1, sizes={"cold": "1GiB"}) as cluster:
        yield cluster


@pytest.fixture
def cache(server: ClusterUnderTest, namespace: str) -> Iterator[Client]:
    with server.client(namespace=namespace, hmac_key=SECRET, persist=True) as client:
        yield client


def test_values_are_compressed_on_disk_and_come_back(
    server: ClusterUnderTest, cache: Client, namespace: str, tmp_path: Path
) -> None:
    before = set(server.data("n1").rglob("*.part"))
    assert cache.set_many(VALUES) == []
    new_files = set(server.data("n1").rglob("*.part")) - before
    assert 10 * MIB < sum(file.stat().st_size for file in new_files) < 16 * MIB
    assert cache.get_many(VALUES) == VALUES
    assert "compressed to" in server.cli("locate", "entry", f"--namespace={namespace}").out

    with cache.open("parts") as file:
        file.seek(17 * MIB - 5)
        assert file.read(MIB) == VALUES["parts"][17 * MIB - 5 :][:MIB]

    with server.client(namespace=namespace, disk_cache=tmp_path) as reader:
        assert reader.get("parts") == reader.get("parts") == VALUES["parts"]
    [copy] = tmp_path.rglob("*.part")
    assert copy.read_bytes().startswith(VALUES["parts"])  # so that it can be mapped


@pytest.mark.parametrize("options", [{"untracked": ["VALUES"]}, {"key": "fit:{name}"}], ids=str)
def test_listings_show_both_sizes(cache: Client, options: dict[str, Any]) -> None:
    cached_fit = cache.cached(fit, **options)
    for name in VALUES:
        cached_fit(name)

    results = cached_fit.results()
    assert sorted(result.size_bytes for result in results) == pytest.approx(
        [len(value) for value in VALUES.values()], abs=1000
    )
    assert all(0 < result.compressed_bytes < result.size_bytes / 2 for result in results)

    [stats] = functions = cache.functions()
    assert stats.compressed_bytes == pytest.approx(
        sum(result.compressed_bytes for result in results), abs=1000
    )
    assert re.search(r"33\.\d MiB \(1\d\.\d MiB compressed\)", str(functions))


def test_a_part_is_on_its_way_before_the_end_of_the_value_is_compressed(
    cache: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    has_begun = threading.Event()
    pack_frame, send_written = compression.pack_frame, Channel.send_written

    def pack_the_end_last(data: memoryview, **options: Any) -> bytes:
        is_end = len(data) < compression.FRAME_BYTES
        assert not is_end or has_begun.wait(WAIT_TIMEOUT_S)
        return pack_frame(data, **options)

    def note_and_send(channel: Channel, data: memoryview) -> None:
        has_begun.set()
        send_written(channel, data)

    monkeypatch.setattr(round_trip, "LAN_S", WAIT_TIMEOUT_S)  # a busy node is not a distant one
    # While a helper is slow with an early frame, the sender rightly works ahead, even to the end.
    monkeypatch.setattr(compression, "helper_count", lambda _: 0)
    monkeypatch.setattr(compression, "pack_frame", pack_the_end_last)
    monkeypatch.setattr(Channel, "send_written", note_and_send)
    value = VALUES["parts"][: 9 * MIB + 1]
    assert cache.set("k", value)
    assert cache.get("k") == value


@pytest.mark.parametrize("broken", ["send_written", "await_stored"])
def test_a_part_is_sent_again_if_its_channel_breaks_while_it_grows(
    cache: Client, monkeypatch: pytest.MonkeyPatch, broken: str
) -> None:
    original = getattr(Channel, broken)

    def break_once(channel: Channel, *args: Any) -> None:
        original(channel, *args)
        monkeypatch.undo()
        raise ConnectionResetError

    monkeypatch.setattr(Channel, broken, break_once)
    assert cache.set("k", VALUES["parts"])
    assert (getattr(Channel, broken), cache.get("k")) == (original, VALUES["parts"])


def test_the_event_loop_neither_compresses_nor_decompresses(
    server: ClusterUnderTest, monkeypatch: pytest.MonkeyPatch
) -> None:
    threads: dict[str, set[int]] = {"pack_frame": set(), "unpack_frame": set()}

    def watch(name: str, original: Any) -> None:
        def watched(*args: Any, **options: Any) -> Any:
            threads[name].add(threading.get_ident())
            return original(*args, **options)

        monkeypatch.setattr(compression, name, watched)

    async def store_and_fetch() -> None:
        async with AsyncClient(server.address(), timeout=WAIT_TIMEOUT_S) as client:
            for name in "file", "parts":
                assert await client.set(name, VALUES[name])
                assert await client.get(name) == VALUES[name]

    for name in threads:
        watch(name, getattr(compression, name))
    asyncio.run(store_and_fetch())
    assert all(used and threading.get_ident() not in used for used in threads.values())


@pytest.mark.slow
def test_an_archive_keeps_values_compressed_for_either_store(
    server: ClusterUnderTest, cache: Client, tmp_path: Path
) -> None:
    values = VALUES | {"zeros": bytes(20 * MIB)}
    cache.set_many(values)
    for name in "entry", "parts":
        cache.cached(fit, untracked=["VALUES"])(name)

    exported = export_archive(cache, archive := tmp_path / "results.zip")
    assert (exported.values, exported.signed_pickles) == (6, 2)
    assert archive.stat().st_size < exported.size_bytes / 2

    for target in (
        server.client(namespace="copy", hmac_key=SECRET),
        local(tmp_path / "cache", namespace="copy", hmac_key=SECRET),
    ):
        with target:
            assert import_archive(target, archive, into="copy").imported == 6
            assert target.get_many(values) == values
            cached_fit = target.cached(fit, untracked=["VALUES"])
            for name in "entry", "parts":
                assert cached_fit.explain(name)
                assert cached_fit(name).weights == VALUES[name]


def test_compression_does_not_hide_a_pickle_from_an_import(
    server: ClusterUnderTest, namespace: str, tmp_path: Path
) -> None:
    with server.client(namespace=namespace, serializer="pickle") as writer:
        writer.set_many({"small": fit("entry"), "large": fit("parts")})
        export_archive(writer, archive := tmp_path / "results.zip")
    with local(tmp_path / "cache") as target:
        assert import_archive(target, archive).untrusted == 2


def test_an_import_leaves_out_only_the_values_that_are_damaged(
    cache: Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    add_entry = container.Writer.add_entry

    def add_damaged(writer: container.Writer, namespace: bytes, entry: container.Entry) -> None:
        if entry.key.startswith(b"bad"):
            entry = replace(entry, value=entry.value[:13] + b"none" + entry.value[17:])
        add_entry(writer, namespace, entry)

    monkeypatch.setattr(container.Writer, "add_entry", add_damaged)
    cache.set_many({"good": VALUES["entry"], "bad": VALUES["entry"], "bad too": bytes(20 * MIB)})
    export_archive(cache, archive := tmp_path / "results.zip")
    assert zipfile.ZipFile(archive).testzip() is None

    for target in cache, local(tmp_path / "cache"):
        with target:
            imported = import_archive(target, archive, into="copy of damaged")
        assert (imported.imported, imported.untrusted) == (1, 2)
        assert "cannot be decompressed" in imported.reasons[0]
