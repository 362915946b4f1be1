"""`tiercluster clear` and the clears of a local client, which return once the space is free."""

from __future__ import annotations

import json
import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.harness.cluster import ClusterUnderTest
from tests.harness.local_caches import command, local
from tests.harness.process import WAIT_TIMEOUT_S
from tiercluster import Client
from tiercluster.cluster.protocol.usage import MAX_NAMESPACES
from tiercluster.operations.local_directory import LocalDirectory

MiB = 2**20
EMPTY_BYTES = MiB // 2  # the most that the files of an empty disk tier take
slow = pytest.mark.slow


class Site:
    """A local cache, or a real node. Either keeps its files from one `opened` to the next."""

    def __init__(self, place: Path, node: ClusterUnderTest | None = None) -> None:
        self._place = place
        self._node = node
        self._folder = node.data("n1") / "cold" if node else LocalDirectory(place).path / "store"
        self._was_used = False
        self.flag = f"--cluster={node.addresses}" if node else f"--local={place}"

    def opened(self) -> Client:
        if self._node is None:
            return local(self._place)
        if self._was_used:
            assert self._node.stop("n1") == 0
            self._node.restart("n1")
        self._was_used = True
        return self._node.client(persist=True, timeout=WAIT_TIMEOUT_S)

    def used_bytes(self) -> int:
        paths = [path for path in self._folder.rglob("*") if path.name != "reserve"]
        return sum(path.stat().st_size for path in paths)


@pytest.fixture(params=["local", pytest.param("node", marks=slow)])
def site(request: pytest.FixtureRequest, place: Path) -> Iterator[Site]:
    if request.param == "local":
        yield Site(place)
        return
    sizes = {"hot": "128MiB", "warm": "128MiB", "cold": "4GiB"}
    with ClusterUnderTest(place, nodes=1, sizes=sizes) as node:
        yield Site(place, node)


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


def test_the_space_of_a_function_is_free_when_the_command_returns(site: Site) -> None:
    with site.opened() as cache:
        cached, custom = cache.cached(noise), cache.namespaced("n").cached(key="k:{seed}")(noise)
        for seed in range(3):
            cached(seed, 3 * MiB), cached(seed, 3 * MiB), cached(seed, MiB // 2), custom(seed, MiB)
        cache.set("other", 1)
        code, text = command("clear", "noise", site.flag)
        assert (code, "give the full name or --namespace" in text) == (2, True)
        assert command("clear", "typo", site.flag)[0] == 4
        for namespace, count in (("(default)", 6), ("n", 3)):
            said = command("clear", "noise", "--namespace", namespace, site.flag)
            assert said == (0, f"entries deleted: {count}\n")
        assert site.used_bytes() < EMPTY_BYTES
        assert [*cache.scan(), cached.explain(0, 3 * MiB).reason] == ["other", "invalidated"]


@pytest.mark.parametrize(
    "words",
    [[], ["f", "--all"], ["--all", "--namespace=a"], ["--namespace="], ["f", "--namespace="]],
)
def test_it_does_not_guess_what_to_clear(words: list[str], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TIERCLUSTER_NAMESPACE", "a")
    assert command("clear", *words)[0] == 2


@slow
def test_a_namespace_frees_its_share_of_every_kind_of_file_and_the_others_stay(site: Site) -> None:
    with site.opened() as cache:
        kept = fill(cache)
        fill(cache.namespaced("old"))
    with site.opened() as cache:
        before = site.used_bytes()
        assert command("clear", "--namespace=old", site.flag)[0] == 0
        assert site.used_bytes() < before // 2 + EMPTY_BYTES
        assert cache.get_many(kept) == kept
    with site.opened() as cache:
        assert cache.get_many(kept) == kept
        assert not [*cache.namespaced("old").scan()]


@slow
def test_all_finds_more_namespaces_than_a_node_names(site: Site) -> None:
    with site.opened() as cache:
        count = len(fill(cache)) + (spaces := MAX_NAMESPACES + 20)
        for number in range(spaces):
            cache.namespaced(f"space{number}").set("k", 1)
    with site.opened():
        code, text = command("clear", "--all", "--json", site.flag)
        assert (code, json.JSONDecoder().raw_decode(text)[0]) == (0, {"deleted": count})
        assert site.used_bytes() < EMPTY_BYTES


@slow
def test_a_local_client_frees_the_space_before_it_returns(place: Path) -> None:
    site = Site(place)
    with site.opened() as cache:
        fill(cache)
    with site.opened() as cache:
        cache.clear()
        assert site.used_bytes() < EMPTY_BYTES
        (cached := cache.cached(noise))(0, 3 * MiB)
        cached.clear()
    assert site.used_bytes() < EMPTY_BYTES
