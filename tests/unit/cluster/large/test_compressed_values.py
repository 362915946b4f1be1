"""A cluster keeps values compressed, and its clients get them back as they were."""

from __future__ import annotations

import os
from collections.abc import Callable
from random import Random
from typing import Any

import pytest

from tests.harness.memory_parts import PIECE, SOON_S, Make, Nodes, is_read, is_write
from tests.harness.samples import mixed, noise, prose
from tiercluster.cluster import cluster_store
from tiercluster.cluster.large import compressed
from tiercluster.cluster.protocol.messages import Evicts, MovePart, PartState, Status, Via
from tiercluster.errors import SerializationError, Unavailable, ValueTooLarge
from tiercluster.node.settings import MiB
from tiercluster.operations import compression
from tiercluster.operations.compression import Header
from tiercluster.operations.operations import GetOp, Mode, Operation, PeekOp, StoreOp
from tiercluster.operations.part_files import file_bytes
from tiercluster.operations.parts import (
    Manifest,
    Part,
    manifest_in,
    read_manifest,
    value_id,
    value_sizes,
)
from tiercluster.operations.steps import CpuWork
from tiercluster.platforms.cgroups import MemoryLimit
from tiercluster.procedures.api import Description
from tiercluster.procedures.files import open_file
from tiercluster.values import headroom
from tiercluster.values.encodings import COMPRESSED, ENVELOPE, MANIFEST, RAW
from tiercluster.values.envelopes import NO_METADATA, in_envelope

# An entry, a file that comes with the reply, a file of one part, and values of several parts.
SIZES = [PIECE // 2, 3 * PIECE, 7 * PIECE, 30 * PIECE + 1, 150 * PIECE]


@pytest.fixture
def nodes(make: Make, monkeypatch: pytest.MonkeyPatch) -> Nodes:
    monkeypatch.setattr(compression, "MIN_VALUE_BYTES", PIECE // 4)
    monkeypatch.setattr(cluster_store.ClusterStore, "file_bytes", PIECE)
    monkeypatch.setattr(cluster_store, "MAX_VOLATILE_BYTES", 4 * PIECE)
    return make()


def described(nodes: Nodes, key: str = "k") -> Description:
    description: Description = nodes.run(nodes.api.describe(key))
    return description


def write_file(nodes: Nodes, data: bytes) -> None:
    file = nodes.run(open_file(nodes.api, "k", "wb", None, (), 0, persist=True))
    for start in range(0, len(data), 17_001):
        nodes.run(file.write(data[start : start + 17_001]))
    nodes.run(file.commit())


def store_entry(nodes: Nodes, data: bytes, flags: int) -> None:
    key = nodes.api.space.encode_key("k")
    entry = in_envelope(data, flags, NO_METADATA)
    nodes.run(nodes.api.put_entry(key, None, ENVELOPE, entry))


def manifest_of(nodes: Nodes) -> Manifest:
    nodes.run(one_step(read := GetOp((nodes.api.space.encode_key("k"),))))
    manifest = manifest_in(read.datas[0], read.flags[0])
    assert manifest is not None
    return manifest


def one_step(operation: Operation) -> Any:
    yield operation


WRITES: dict[str, Callable[[Nodes, bytes], object]] = {
    "set": lambda nodes, data: nodes.set("k", data),
    "costly and tagged": lambda nodes, data: nodes.set("k", data, None, "tag", cost=60),
    "add": lambda nodes, data: nodes.run(nodes.api.add("k", data, None, persist=True)),
    "bulk": lambda nodes, data: nodes.run(nodes.api.set_many({"k": data, "j": 1}, None)),
    "open": write_file,
}


@pytest.mark.slow_after_first
@pytest.mark.parametrize("size", SIZES)
@pytest.mark.parametrize("write", WRITES)
def test_every_write_compresses_and_reports_both_sizes(nodes: Nodes, write: str, size: int) -> None:
    data = mixed(1, size)
    WRITES[write](nodes, data)
    sent_parts = [part for part in nodes.sent_parts() if nodes.having(part)]
    assert nodes.get("k") == data

    description = described(nodes)
    assert (description.size_bytes, description.stored_bytes < 0.6 * size) == (size, True)
    sent_bytes = sum(part.size_bytes for part in sent_parts)
    assert sent_bytes == (description.stored_bytes if description.is_large else 0)

    nodes.run(one_step(peek := PeekOp((nodes.api.space.encode_key("k"),), with_heads=True)))
    assert value_sizes(peek.heads[0], peek.sizes[0]) == (size, description.stored_bytes)


@pytest.mark.slow_after_first
@pytest.mark.parametrize("size", SIZES)
def test_data_that_does_not_shrink_is_stored_as_it_is(nodes: Nodes, size: int) -> None:
    assert nodes.set("k", noise(1, size))
    assert described(nodes).stored_bytes == size
    assert nodes.get("k") == noise(1, size)


@pytest.mark.slow_after_first
@pytest.mark.parametrize("size", SIZES)
def test_an_open_file_seeks_in_a_compressed_value(nodes: Nodes, size: int) -> None:
    data, random = mixed(2, size), Random(size)
    assert nodes.set("k", data, cost=60)
    file = nodes.run(open_file(nodes.api, "k", "rb", None, (), 0))
    assert file.seek(0, os.SEEK_END) == size
    for _ in range(10):
        start, length = random.randrange(size), random.randrange(3 * PIECE)
        file.seek(start, os.SEEK_SET)
        assert nodes.run(file.read(length)) == data[start : start + length]


def test_a_seek_fetches_little_and_a_sequential_read_fetches_nothing_twice(nodes: Nodes) -> None:
    data = prose(1, 150 * PIECE)
    assert nodes.set("k", data)

    def fetched_bytes() -> int:
        return sum(step.fields.end - step.fields.start for step in nodes.steps if is_read(step))

    file = nodes.run(open_file(nodes.api, "k", "rb", None, (), 0))
    file.seek(70 * PIECE, os.SEEK_SET)
    assert nodes.run(file.read(10)) == data[70 * PIECE :][:10]
    assert fetched_bytes() <= 4 * PIECE  # the index and the frame may each cross a boundary

    nodes.steps.clear()
    file.seek(0, os.SEEK_SET)
    assert b"".join(iter(lambda: nodes.run(file.read(PIECE)), b"")) == data
    assert fetched_bytes() <= described(nodes).stored_bytes


def test_sending_begins_before_the_whole_value_is_compressed(nodes: Nodes) -> None:
    assert nodes.set("k", prose(1, 150 * PIECE))
    writes = [step for step in nodes.steps if is_write(step) and step.fields.via == Via.RELAY]
    first_write = nodes.steps.index(writes[0])
    assert any(isinstance(step, CpuWork) for step in nodes.steps[first_write:])


def test_a_short_upload_needs_no_lease_entry(nodes: Nodes) -> None:
    assert nodes.set("k", mixed(1, 20 * PIECE))
    assert len(nodes.sent_parts()) > 1
    assert [step.mode for step in nodes.steps if isinstance(step, StoreOp)] == [Mode.SET]


def test_a_part_that_was_announced_larger_is_replaced_only_by_its_writer(make: Make) -> None:
    node = make(replicas=1, nodes=1)
    key = node.api.space.encode_key("k")
    growing = Part(value_id(key, bytes(16)), 0, 0, 3 * PIECE, key)
    exact = growing._replace(size_bytes=PIECE)

    def reserve(part: Part, **options: Any) -> Any:
        fields = MovePart(part.pack(), 0, 0, Via.RELAY, True, Evicts.ALWAYS, **options)
        reply = node.cluster["n1"].ask(fields)
        return reply.fields.state if reply.status is Status.OK else reply.status

    assert reserve(growing) == PartState.READY
    assert reserve(exact, is_copy=True) == PartState.BUSY
    assert reserve(exact) == PartState.READY
    assert reserve(growing) is Status.BAD_REQUEST  # a request that was delayed
    assert list(node.table().held_parts) == [exact]


def test_a_part_that_ends_early_frees_its_room_and_keeps_its_computing_time(make: Make) -> None:
    node = make(replicas=1, nodes=1)
    table, part = node.table(), Part(bytes(16), 0, 0, 4 * PIECE, b"\0k")
    value = table.value_for(part, cost=60 / part.size_bytes)
    held_part = table.reserve(value, part, node.now)
    table.shorten(held_part, PIECE)

    shorter = part._replace(size_bytes=PIECE)
    assert (table.held_parts, table.room_bytes) == ({shorter: held_part}, file_bytes(shorter))
    assert value.cost * PIECE == pytest.approx(60)
    table.remove(held_part)
    assert table.room_bytes == 0


def test_a_download_continues_on_another_member(nodes: Nodes) -> None:
    data = mixed(1, 150 * PIECE)
    assert nodes.set("k", data)

    def fail() -> None:
        raise Unavailable("the member has gone")

    for skip in range(0, 20, 3):
        nodes.once_before(is_read, fail, skip)
        assert nodes.get("k") == data


def test_a_lost_copy_is_repaired_with_the_compressed_bytes(nodes: Nodes) -> None:
    data = prose(1, 30 * PIECE)
    assert nodes.set("k", data)
    part = next(part for part in nodes.sent_parts() if nodes.having(part))
    first, second = nodes.having(part)
    nodes.lose(part, first)
    nodes.wait(3 * SOON_S)
    nodes.lose(part, second)
    assert nodes.get("k") == data


def test_a_disk_is_charged_only_the_stored_size(make: Make) -> None:
    node = make(replicas=1, nodes=1, cold_bytes=MiB)
    assert node.set("k", data := prose(1, 2 * MiB))
    assert node.get("k") == data
    with pytest.raises(ValueTooLarge):
        node.set("k", prose(1, 8 * MiB))


def test_a_damaged_entry_is_an_error_that_spares_the_rest_of_a_batch(nodes: Nodes) -> None:
    nodes.set("other", 1)
    store_entry(nodes, Header(RAW, 100).pack() + b"not a frame", COMPRESSED)
    results: dict[str, Any] = {}
    with pytest.raises(SerializationError, match="cannot be decompressed"):
        nodes.run(nodes.api.get_many(["k", "other"], results))
    assert results == {"other": 1}


@pytest.mark.slow_after_first
@pytest.mark.parametrize("declared", [1, 30 * PIECE - 1, 30 * PIECE + 1, 31 * PIECE])
def test_a_large_value_must_have_the_size_that_it_declares(nodes: Nodes, declared: int) -> None:
    assert nodes.set("k", prose(1, 30 * PIECE))
    store_entry(nodes, manifest_of(nodes)._replace(original_bytes=declared).pack(), MANIFEST)
    with pytest.raises(SerializationError, match="damaged"):
        nodes.get("k")


def test_a_head_that_is_cut_off_has_unknown_sizes() -> None:
    head = in_envelope(Header(RAW, 100).pack(), COMPRESSED, NO_METADATA)
    assert value_sizes(head, len(head) + 20) == (100, 29)
    assert {value_sizes(head[:size], size) for size in range(len(head))} == {(0, 0)}


def test_a_manifest_cannot_declare_more_frames_than_its_files_could_hold() -> None:
    manifest = Manifest(RAW, 900, MiB, bytes(16), original_bytes=100 * compression.FRAME_BYTES)
    assert read_manifest(manifest.pack()) == manifest
    with pytest.raises(SerializationError, match="damaged"):
        read_manifest(manifest._replace(size_bytes=899).pack())


def test_a_value_that_would_not_fit_into_memory_is_refused_before_its_download(
    nodes: Nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert nodes.set("k", bytes(5 * MiB))
    monkeypatch.setattr(compressed, "RESERVE_BYTES", MiB)
    limit = headroom.RESERVE_BYTES + MiB
    monkeypatch.setattr(headroom, "read_memory_if_limited", lambda: MemoryLimit(limit, 0, limit))
    with pytest.raises(SerializationError, match="memory limit"):
        nodes.get("k")
    assert not any(map(is_read, nodes.steps))
