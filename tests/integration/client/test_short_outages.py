"""A short outage costs no finished work, and an invalidation during the outage still wins."""

from __future__ import annotations

import asyncio
import logging
import multiprocessing
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from fractions import Fraction
from pathlib import Path
from typing import Any

import pytest

from tests.harness.cluster import wait_until
from tests.harness.memory_cluster import failed
from tests.harness.process import WAIT_TIMEOUT_S
from tests.harness.served_cluster import ServedCluster
from tiercluster import AsyncClient, Client
from tiercluster.cluster.protocol.messages import Delete, Kind, Refusal, Status
from tiercluster.cluster.session import session
from tiercluster.procedures import breaker_state
from tiercluster.values.encodings import PERSISTENT
from tiercluster.values.keys import Space, is_token

Log = pytest.LogCaptureFixture
KINDS = (Kind.GET, Kind.PEEK, Kind.STORE)
NOT_CACHED = "returned but not cached"
SECRET = b"what the two clients share, to trust each other"
OPTIONS: dict[str, Any] = {"persist": True, "untracked": ["act"]}

_actions: list[Callable[[], object]] = []


def act() -> None:
    """Do what the test has planned for the next run of a function."""
    if _actions:
        _actions.pop(0)()


def train(n: int) -> int:
    act()
    return n * n


def load_rate() -> int:
    return 2


def squares(numbers: list[int]) -> list[int]:
    act()
    return [n * n for n in numbers]


@dataclass
class World:
    """A server, the client under test, and a colleague's client that the outage does not affect."""

    server: ServedCluster
    cache: Client
    colleague: Client
    log: Log
    outages: list[None] = field(default_factory=list)

    def fail(self) -> None:
        for kind in KINDS:
            self.server["n1"].script(kind, lambda _: (Status.NO_QUORUM, Refusal("down"), b""))

    def recover(self) -> None:
        """End the failure, and wait until the client has noticed that."""
        for kind in KINDS:
            self.server["n1"].script(kind, None)
        self.outages.append(None)
        wait_until(lambda: self.log.text.count("is back") == len(self.outages), "the outage ends")

    def miss_once(self) -> None:
        """Make an unrelated call, as any program does before its long one."""
        self.cache.cached(abs_of)(-1)

    @property
    def losses(self) -> list[str]:
        return [message for message in self.log.messages if NOT_CACHED in message]


def abs_of(n: int) -> int:
    return abs(n)


@pytest.fixture
def world(single: ServedCluster, caplog: Log, monkeypatch: pytest.MonkeyPatch) -> Iterator[World]:
    monkeypatch.setattr(breaker_state, "COOLDOWN_S", 0.02)
    _actions.clear()
    with (
        Client(single.address, timeout=WAIT_TIMEOUT_S, hmac_key=SECRET) as cache,
        Client(single.address, timeout=WAIT_TIMEOUT_S, hmac_key=SECRET) as colleague,
    ):
        yield World(single, cache, colleague, caplog)


# --- a call that begins during the outage ---------------------------------------------------------


def test_a_run_that_began_in_an_outage_is_stored_if_the_cache_is_back(world: World) -> None:
    function = world.cache.cached(**OPTIONS)(train)
    world.miss_once()
    world.fail()
    _actions.append(world.recover)
    assert function(3) == 9
    assert function.explain(3).reason == "hit"
    assert len(function.results()) == 1
    assert not world.losses


@pytest.mark.slow_after_first
@pytest.mark.parametrize("lock", [False, True])
def test_a_run_that_began_and_ended_in_an_outage_is_stored_after_it(
    world: World, lock: bool
) -> None:
    function = world.cache.cached(lock=lock, **OPTIONS)(train)
    world.miss_once()
    world.fail()
    assert function(3) == 9
    world.recover()
    assert function.explain(3).reason == "hit"
    assert function.invalidate(3)
    assert not function.explain(3)


def make_result(kind: str) -> object:
    act()
    if kind == "pickle":
        return Fraction(1, 3)
    return bytes(range(256)) * {"plain": 1, "compressed": 2**10}[kind]


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["outage", "crash"])
@pytest.mark.parametrize("kind", ["plain", "pickle", "compressed"])
def test_each_kind_of_result_reads_back_whole(world: World, kind: str, fault: str) -> None:
    function = world.cache.cached(**OPTIONS)(make_result)
    world.miss_once()
    key = function.key_for(kind)
    if fault == "outage":
        world.fail()
    _actions.append(world.recover if fault == "outage" else lambda: lose_claim(world, key))
    result = function(kind)

    _actions.append(lambda: pytest.fail("it has run again"))
    assert function(kind) == result


@pytest.mark.slow
def test_a_coroutine_that_ran_in_an_outage_is_stored_after_it(world: World) -> None:
    async def fetch(n: int) -> int:
        return n

    async def main() -> str:
        async with AsyncClient(world.server.address, timeout=WAIT_TIMEOUT_S) as cache:
            function: Any = cache.cached(persist=True)(fetch)
            await function(0)
            world.fail()
            assert await function(1) == 1
            await asyncio.to_thread(world.recover)
            return str((await function.explain(1)).reason)

    assert asyncio.run(main()) == "hit"


INVALIDATIONS: dict[str, Callable[[Client, Any], object]] = {
    "invalidate": lambda cache, function: function.invalidate(3),
    "clear of the function": lambda cache, function: function.clear(),
    "clear of the cache": lambda cache, function: cache.clear(),
    "tag": lambda cache, function: cache.invalidate_tag("models"),
    "delete": lambda cache, function: cache.delete(function.key_for(3)),
    "delete_many": lambda cache, function: cache.delete_many([function.key_for(3)]),
    "prefix": lambda cache, function: cache.delete_prefix("tests."),
    "pattern": lambda cache, function: cache.delete_pattern("*train*"),
}


@pytest.mark.slow_after_first
@pytest.mark.parametrize("fault", ["outage", "crash"])
@pytest.mark.parametrize("how", INVALIDATIONS)
def test_an_invalidation_during_the_run_wins_and_the_loss_is_reported(
    world: World, how: str, fault: str
) -> None:
    # A token as new as this tag's proves nothing, and would hide what the other witnesses show.
    tags = ["models"] if how == "tag" else []
    function = world.cache.cached(tags=tags, **OPTIONS)(train)
    theirs = world.colleague.cached(tags=tags, **OPTIONS)(train)
    function(0)

    def invalidate() -> None:
        if fault == "outage":
            world.recover()
        else:
            lose_claim(world, function.key_for(3))
        INVALIDATIONS[how](world.colleague, theirs)
        theirs(1)  # This creates all tokens anew.

    if fault == "outage":
        world.fail()
    _actions.append(invalidate)
    assert function(3) == 9
    assert not theirs.explain(3)
    [loss] = world.losses
    assert "train" in loss


def test_clearing_another_function_costs_a_run_nothing(world: World) -> None:
    function = world.cache.cached(**OPTIONS)(train)
    world.miss_once()

    def recover_and_clear() -> None:
        world.recover()
        world.colleague.cached(abs_of).clear()

    world.fail()
    _actions.append(recover_and_clear)
    assert function(3) == 9
    assert (bool(function.explain(3)), world.losses) == (True, [])


@pytest.mark.slow
def test_a_result_that_the_cache_had_already_is_left_alone(world: World) -> None:
    function = world.cache.cached(**OPTIONS)(train)
    function(3)
    version = world.colleague.gets(function.key_for(3)).version
    world.fail()
    function(3)
    world.recover()
    assert world.colleague.gets(function.key_for(3)).version == version
    assert not world.losses


def read_text(name: str) -> str:
    act()
    return Path(name + ".txt").read_text()


@pytest.mark.slow
def test_a_result_for_a_changed_file_is_stored_beside_the_old_one(
    world: World, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    function = world.cache.cached(**OPTIONS)(read_text)
    Path("data.txt").write_text("old")
    function("data")

    Path("data.txt").write_text("newer")
    world.fail()
    _actions.append(world.recover)
    assert function("data") == "newer"
    assert function.explain("data").reason == "hit"


def test_a_result_under_a_key_of_the_users_is_not_stored_but_reported(world: World) -> None:
    function = world.cache.cached(key="train:{n}", persist=True)(train)
    function(0)
    world.fail()
    _actions.append(world.recover)
    function(3)
    assert "train:3" not in world.cache
    assert "an invalidation in that time cannot be ruled out" in world.losses[0]


# --- a nested call during the outage --------------------------------------------------------------


@pytest.mark.slow_after_first
@pytest.mark.parametrize("is_invalidated", [False, True])
@pytest.mark.parametrize("in_thread", [False, True])
@pytest.mark.parametrize("outer", ["cached", "get_or_set"])
def test_a_run_that_calls_a_cached_helper_in_an_outage_is_stored_unless_that_is_invalidated(
    world: World, outer: str, in_thread: bool, is_invalidated: bool
) -> None:
    helper = world.cache.cached(load_rate)
    function = world.cache.cached(**OPTIONS)(train)
    world.miss_once()

    def call_helper() -> None:
        world.fail()
        if in_thread and outer == "cached":
            with ThreadPoolExecutor(1) as threads:
                threads.submit(helper).result()
        else:
            helper()
        world.recover()
        if is_invalidated:
            helper.invalidate()

    def is_stored() -> bool:
        return bool(function.explain(3)) if outer == "cached" else "k" in world.cache

    _actions.append(call_helper)
    if outer == "cached":
        function(3)
    else:
        world.cache.get_or_set("k", lambda: train(3), persist=True)
    assert is_stored() is not is_invalidated
    assert len(world.losses) == int(is_invalidated)

    helper.invalidate()
    assert not is_stored()


# --- a claim that a fault destroys ----------------------------------------------------------------


def lose_claim(world: World, key: str) -> None:
    """Imitate a crash, in which the server loses its memory, and keeps its persistent entries."""
    world.server["n1"].ask(Delete((Space(b"").encode_key(key),)))
    world.server.commit(failed("n1/warm"))


def test_a_result_whose_claim_was_lost_in_a_fault_is_stored(world: World) -> None:
    function = world.cache.cached(**OPTIONS)(train)
    _actions.append(lambda: lose_claim(world, function.key_for(3)))
    assert function(3) == 9
    assert function.explain(3).reason == "hit"
    assert not world.losses


@pytest.mark.slow_after_first
@pytest.mark.parametrize("is_invalidated", [False, True])
def test_a_fault_may_also_destroy_the_tokens_of_a_nested_call(
    world: World, is_invalidated: bool
) -> None:
    helper = world.cache.cached(load_rate)
    function = world.cache.cached(**OPTIONS)(train)
    key = function.key_for(3)

    def call_helper_and_crash() -> None:
        helper()
        if is_invalidated:
            helper.invalidate()
        writes = [request.fields for request in world.server["n1"].asked(Kind.STORE)]
        volatile = [write for write in writes if not write.flags[0] & PERSISTENT]
        tokens = [key for write in volatile for key in write.keys if is_token(key)]
        assert tokens
        world.server["n1"].ask(Delete(tuple(tokens)))
        lose_claim(world, key)

    _actions.append(call_helper_and_crash)
    function(3)
    assert bool(function.explain(3)) is not is_invalidated
    helper.invalidate()
    assert not function.explain(3)


def test_without_a_fault_a_missing_claim_is_an_invalidation(world: World) -> None:
    function = world.cache.cached(**OPTIONS)(train)
    delete = Delete((Space(b"").encode_key(function.key_for(3)),))
    _actions.append(lambda: world.server["n1"].ask(delete))
    function(3)
    assert not function.explain(3)


# --- batches --------------------------------------------------------------------------------------


def test_a_batched_call_looks_again_when_the_cache_is_back(world: World) -> None:
    function = world.cache.batched(batch_size=2, **OPTIONS)(squares)
    function([0, 1, 2, 3, 4, 5])

    runs = []
    world.fail()
    _actions.extend([world.recover, *[lambda: runs.append(None)] * 9])
    numbers = [0, 1, 2, 7, 3, 4, 7, 5, 0]
    assert function(numbers) == [n * n for n in numbers]
    assert len(runs) == 1, "only 7 was missing"


@pytest.mark.slow
def test_the_batches_that_ran_during_an_outage_are_stored_after_it(world: World) -> None:
    function = world.cache.batched(batch_size=2, **OPTIONS)(squares)
    function([0])
    world.fail()
    function([0, 1, 2, 3, 4])
    world.recover()
    assert function.explain([0, 1, 2, 3, 4]).reason == "hit"
    assert not world.losses


# --- the end of the program -----------------------------------------------------------------------


@pytest.mark.slow
def test_closing_the_client_names_the_results_that_are_still_queued(world: World) -> None:
    function = world.cache.batched(batch_size=2, **OPTIONS)(squares)
    _actions.append(world.fail)
    function([1, 2, 3])
    world.cache.close()
    [loss] = world.losses
    assert "squares: 3 values were returned but not cached" in loss
    assert "still down" in loss


def test_a_worker_that_may_be_killed_warns_as_soon_as_it_queues_a_result(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    function = world.cache.cached(**OPTIONS)(train)
    _actions.append(world.fail)
    monkeypatch.setattr(multiprocessing.current_process(), "daemon", True)
    function(3)
    assert "this worker process may be ended" in world.losses[0]


@pytest.mark.slow
def test_a_call_that_waits_for_a_lost_connection_says_so(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    class RestartOnWarning(logging.Handler):
        def emit(self, record: logging.LogRecord) -> None:
            world.server.restart("n1")

    monkeypatch.setattr(session, "SILENT_WAIT_S", 0.05)
    monkeypatch.setattr(logging.getLogger("tiercluster"), "handlers", [RestartOnWarning()])
    world.cache.set("k", 1)
    world.server.kill("n1")
    assert world.cache.get_or_set("other", 2) == 2
    [warning] = world.log.messages
    assert "the connection to the cache is lost" in warning
