"""`tiercluster clear` and the clears of a local client, which return once the space is free."""

from __future__ import annotations

import json
import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.harness.mounts import new_place
from tiercluster import Client
from tiercluster.cluster.local_directory import LocalDirectory
from tiercluster.cluster.protocol.usage import MAX_NAMESPACES

from .test_local import command, local

MiB = 2**20
EMPTY_BYTES = MiB // 2  # the most that the files of an empty disk tier take
slow = pytest.mark.slow


@pytest.fixture
def place() -> Iterator[Path]:
    with new_place() as path:
        yield path


def used_bytes(place: Path) -> int:
    return sum(one.stat().st_size for one in (LocalDirectory(place).data / "cold").iterdir())


def noise(seed: int, size_bytes: int) -> bytes:
    return os.urandom(size_bytes)


def fill(cache: Client) -> dict[str, bytes]:
    """6 MiB each as files, in the ledger and in the log."""
    kept = {f"{size}:{n}": os.urandom(size) for size in (2 * MiB, 2**17) for n in range(3)}
    kept |= {f"row:{n}": os.urandom(2**17) for n in range(45)}
    cache.set_many(kept)
    fleeting = {f"block:{n}": os.urandom(2**15) for n in range(192)}
    cache.set_many(fleeting, persist=False)
    return kept | fleeting


def test_the_space_of_a_function_is_free_when_the_command_returns(place: Path) -> None:
    with local(place) as cache:
        cached, custom = cache.cached(noise), cache.namespaced("n").cached(key="k:{seed}")(noise)
        for seed in range(3):
            cached(seed, 3 * MiB), cached(seed, 3 * MiB), cached(seed, MiB // 2), custom(seed, MiB)
        cache.set("other", 1)
        code, text = command("clear", "noise", "--local", place)
        assert (code, "give the full name or --namespace" in text) == (2, True)
        assert command("clear", "typo", "--local", place)[0] == 4
        for namespace, count in (("(default)", 6), ("n", 3)):
            said = command("clear", "noise", "--namespace", namespace, "--local", place)
            assert said == (0, f"entries deleted: {count}\n")
        assert used_bytes(place) < EMPTY_BYTES
        assert [*cache.scan(), cached.explain(0, 3 * MiB).reason] == ["other", "invalidated"]


@pytest.mark.parametrize(
    "words",
    [[], ["f", "--all"], ["--all", "--namespace=a"], ["--namespace="], ["f", "--namespace="]],
)
def test_it_does_not_guess_what_to_clear(words: list[str], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TIERCLUSTER_NAMESPACE", "a")
    assert command("clear", *words)[0] == 2


@slow
def test_a_namespace_frees_its_share_of_every_kind_of_file_and_the_others_stay(place: Path) -> None:
    with local(place) as cache:
        kept = fill(cache)
        fill(cache.namespaced("old"))
    before = used_bytes(place)
    with local(place) as cache:
        assert command("clear", "--namespace=old", "--local", place)[0] == 0
        assert used_bytes(place) < before // 2 + EMPTY_BYTES
        assert cache.get_many(kept) == kept
    with local(place) as cache:
        assert cache.get_many(kept) == kept
        assert not [*cache.namespaced("old").scan()]


@slow
def test_all_finds_more_namespaces_than_a_node_names(place: Path) -> None:
    with local(place) as cache:
        count = len(fill(cache)) + (spaces := MAX_NAMESPACES + 20)
        for number in range(spaces):
            cache.namespaced(f"space{number}").set("k", 1)
    with local(place):
        code, text = command("clear", "--all", "--json", "--local", place)
        assert (code, json.JSONDecoder().raw_decode(text)[0]) == (0, {"deleted": count})
        assert used_bytes(place) < EMPTY_BYTES


@slow
def test_a_local_client_frees_the_space_before_its_node_stops(place: Path) -> None:
    with local(place) as cache:
        fill(cache)
    with local(place) as cache:
        cache.clear()
        assert used_bytes(place) < EMPTY_BYTES
        (cached := cache.cached(noise))(0, 3 * MiB)
        cached.clear()
    assert used_bytes(place) < EMPTY_BYTES
