"""By default, large results of cached functions get a local copy, which is never stale."""

from __future__ import annotations

import asyncio
import errno
import os
import shutil
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from random import Random
from types import SimpleNamespace
from typing import Any

import numpy
import pytest

from tests.harness.local_caches import command
from tests.harness.served_cluster import ServedCluster
from tests.harness.small_parts import small_parts
from tiercluster import AsyncClient, Client, connect, local
from tiercluster.client import copies
from tiercluster.cluster import cluster_store
from tiercluster.cluster.large.download import Download
from tiercluster.cluster.large.upload import Upload
from tiercluster.common.addresses import is_of_this_machine
from tiercluster.embedded import engine
from tiercluster.embedded.copies import NewCopy
from tiercluster.operations import compression, local_directory
from tiercluster.operations.part_files import PartFile

Patch = pytest.MonkeyPatch
WAIT_S = 60.0
SIZE_BYTES = 200_000
WORLD = SimpleNamespace(seed=0, runs=0)


def value_of(seed: int) -> Any:
    """Bytes or an array, which compress or do not, by turns."""
    random = Random(seed)
    data = random.randbytes(SIZE_BYTES) if seed % 2 else random.randbytes(100) * (SIZE_BYTES // 100)
    return data if seed % 4 < 2 else numpy.frombuffer(data, "u1").copy()


def result(name: object) -> Any:
    WORLD.runs += 1
    return value_of(WORLD.seed)


def is_value(found: Any, seed: int) -> bool:
    expected = value_of(seed)
    return type(found) is type(expected) and bytes(found) == bytes(expected)


class Laptop:
    """A user's machine, at a distance from the cluster."""

    def __init__(self, cluster: ServedCluster, home: Path, stack: ExitStack) -> None:
        self.cluster = cluster
        self.home = home
        self.fetches = 0
        self._stack = stack

    def client(self, **options: Any) -> Client:
        return self._stack.enter_context(Client(self.cluster.address, timeout=WAIT_S, **options))

    def function(self, **options: Any) -> Any:
        return self.client(**options).cached(untracked=["WORLD"])(result)

    @property
    def files(self) -> list[Path]:
        return sorted(self.home.glob("*/store/files/*"))


@pytest.fixture
def laptop(single: ServedCluster, tmp_path: Path, monkeypatch: Patch) -> Iterator[Laptop]:
    def read_stored(*arguments: Any, real: Any = Download.read_stored) -> Any:
        made.fetches += 1
        return real(*arguments)

    vars(WORLD).update(seed=1, runs=0)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    monkeypatch.setattr(cluster_store, "is_of_this_machine", lambda _address: False)
    monkeypatch.setattr(local_directory, "file_system_type", lambda _path: "ext4")
    monkeypatch.setattr(Download, "read_stored", read_stored)
    monkeypatch.setattr(copies, "MAX_DELAY_S", WAIT_S)
    with small_parts(10_000), ExitStack() as stack:
        made = Laptop(single, tmp_path, stack)
        yield made


def failing(number: int) -> Callable[..., None]:
    def fail(*_arguments: object, **_keywords: object) -> None:
        raise OSError(number, os.strerror(number))

    return fail


@pytest.mark.parametrize("seed", range(4))
@pytest.mark.parametrize("was_written_here", [True, False])
def test_a_result_crosses_the_link_once(laptop: Laptop, seed: int, was_written_here: bool) -> None:
    WORLD.seed = seed
    if not was_written_here:
        laptop.function(disk_cache=False)("a")
        assert not list(laptop.home.glob("tiercluster-[0-9]*"))
    assert is_value(laptop.function()("a"), seed)

    assert (laptop.fetches == 0, len(laptop.files)) == (was_written_here, 1)
    laptop.fetches = 0
    assert is_value(laptop.function()("a"), seed)
    assert (WORLD.runs, laptop.fetches) == (1, 0)


def test_an_async_function_keeps_and_uses_copies(laptop: Laptop) -> None:
    async def compute(name: str) -> Any:
        return result(name)

    async def main() -> None:
        async with AsyncClient(laptop.cluster.address, timeout=WAIT_S) as client:
            function = client.cached(untracked=["WORLD"])(compute)
            assert await function("a") == await function("a") == value_of(1)
            assert laptop.fetches == 0
            laptop.files[0].unlink()
            assert await asyncio.gather(*map(function, "aaaa")) == [value_of(1)] * 4

    asyncio.run(main())
    assert (WORLD.runs, laptop.fetches, len(laptop.files)) == (1, 1, 1)


def test_changing_a_result_does_not_change_its_copy(laptop: Laptop) -> None:
    WORLD.seed = 3
    function = laptop.function()
    for is_fetched in False, False, True, False:
        if is_fetched:
            laptop.files[0].unlink()
        array = function("a")
        assert is_value(array, 3)
        array += 1


def test_a_copy_is_not_an_input_of_an_outer_function(laptop: Laptop) -> None:
    client = laptop.client()
    inner = client.cached(untracked=["WORLD"])(result)

    @client.cached(untracked=["WORLD"])
    def outer(name: str) -> int:
        WORLD.runs += 1
        return len(inner(name)) + len(inner(name))

    assert outer("a") == 2 * SIZE_BYTES
    shutil.rmtree(laptop.files[0].parents[2])
    assert (outer("a"), WORLD.runs) == (2 * SIZE_BYTES, 2)


@pytest.mark.parametrize("level", range(3), ids=["files", "store", "all"])
def test_copies_are_kept_right_after_a_folder_was_removed(laptop: Laptop, level: int) -> None:
    function = laptop.function()
    function("a")
    shutil.rmtree(laptop.files[0].parents[level])
    assert function("a") == function("a") == value_of(1)
    assert (WORLD.runs, laptop.fetches) == (1, 1)


def test_plain_values_get_no_copy(laptop: Laptop) -> None:
    client = laptop.client()
    client.set("k", value_of(1))
    with client.open("k") as file:
        assert file.read() == client.get("k") == value_of(1)
    assert laptop.files == []


@pytest.mark.parametrize("reason", ["same machine", "tmpfs", "overlay"])
def test_none_is_kept_where_it_would_not_pay_unless_a_directory_is_named(
    laptop: Laptop, monkeypatch: Patch, reason: str
) -> None:
    if reason == "same machine":
        monkeypatch.setattr(cluster_store, "is_of_this_machine", is_of_this_machine)
    else:
        monkeypatch.setattr(local_directory, "file_system_type", lambda _path: reason)

    function = laptop.function()
    assert function("a") == function("a")
    assert not list(laptop.home.glob("tiercluster-[0-9]*"))
    laptop.function(disk_cache=laptop.home)("b")
    assert len(laptop.files) == 1


def test_an_address_that_cannot_be_bound_is_another_machines(monkeypatch: Patch) -> None:
    assert is_of_this_machine.__wrapped__("127.0.0.1:7701")
    monkeypatch.setattr("socket.socket.bind", failing(errno.EADDRNOTAVAIL))
    assert not is_of_this_machine.__wrapped__("127.0.0.1:7701")


@pytest.mark.linux
def test_copies_are_private_and_clear_removes_them(laptop: Laptop) -> None:
    laptop.function()("a")
    [copy] = laptop.files
    assert (copy.stat().st_mode & 0o777, copy.parents[2].stat().st_mode & 0o777) == (0o400, 0o700)
    with local() as cache:
        assert list(cache.scan()) == []
    assert command("clear", "--all", "--local", "--yes")[0] == 0
    assert laptop.files == []


def prune_as_new_code(laptop: Laptop, client: Client, function: Any) -> None:
    client.cached(untracked=["WORLD"], version=2)(result).prune(older_than=0)


REMOVALS: dict[str, Callable[[Laptop, Client, Any], object]] = {
    "invalidate": lambda laptop, client, function: function.invalidate("a"),
    "clear of the function": lambda laptop, client, function: function.clear(),
    "clear of the namespace": lambda laptop, client, function: client.clear(),
    "delete": lambda laptop, client, function: client.delete(function.key_for("a")),
    "delete_many": lambda laptop, client, function: client.delete_many([function.key_for("a")]),
    "pattern": lambda laptop, client, function: client.delete_pattern("*.result*"),
    "prune": prune_as_new_code,
    "the command": lambda laptop, client, function: command(
        "clear", "--namespace", "(default)", "--yes", "--cluster", laptop.cluster.address
    ),
}


@pytest.mark.slow_after_first
@pytest.mark.parametrize("how", REMOVALS)
def test_a_copy_goes_when_any_client_of_this_machine_deletes_its_result(
    laptop: Laptop, how: str
) -> None:
    laptop.function(namespace="other")("a")
    others = laptop.files
    laptop.function()("a")
    assert len(laptop.files) == 2

    client = laptop.client()
    REMOVALS[how](laptop, client, client.cached(untracked=["WORLD"])(result))
    assert laptop.files == others


def test_the_copy_of_a_result_with_a_custom_key_goes_with_it(laptop: Laptop) -> None:
    function = laptop.client().cached(key="result:{name}")(result)
    function("a")
    function("b")
    function.invalidate("a")
    assert len(laptop.files) == 1
    function.clear()
    assert laptop.files == []


USES: dict[str, Callable[[Laptop], object]] = {
    "a small miss": lambda laptop: laptop.client().cached(lambda: 1)(),
    "a large hit": lambda laptop: laptop.function()("used"),
    "a local write": lambda laptop: write_to_local_cache(),
}


def write_to_local_cache() -> None:
    with local() as cache:
        cache.set("large", bytes(2**21))
        cache.delete("large")


@pytest.mark.slow_after_first
@pytest.mark.parametrize("use", USES)
def test_a_copy_goes_after_a_week_without_use(laptop: Laptop, use: str, monkeypatch: Patch) -> None:
    def pass_days(days: int) -> None:
        for path in *laptop.files, *laptop.home.glob(f"*/{local_directory.COPIES_STAMP}"):
            modified_at = path.stat().st_mtime - days * 86_400
            os.utime(path, (modified_at, modified_at))

    monkeypatch.setattr(engine, "SWEEP_INTERVAL_FACTOR", 0)
    monkeypatch.setattr(engine, "MIN_SWEEP_INTERVAL_S", 0)
    function = laptop.function()
    function("used")
    used = laptop.files
    function("unused")
    pass_days(4)
    function("used")
    pass_days(4)

    assert len(laptop.files) == 2
    USES[use](laptop)
    assert laptop.files == used


@pytest.mark.slow_after_first
@pytest.mark.parametrize("method", ["allocate", "write"])
def test_all_copies_go_after_a_refused_write_and_local_results_stay(
    laptop: Laptop, monkeypatch: Patch, method: str
) -> None:
    function = laptop.function()
    with local() as cache:
        cache.set("own", value_of(1))
        own_files = laptop.files
        function("a")
        function("b")

        monkeypatch.setattr(PartFile, method, failing(errno.EDQUOT))
        function("c")
        assert laptop.files == own_files
        assert cache.get("own") == value_of(1)


def test_status_shows_the_copies_and_one_command_removes_only_them(laptop: Laptop) -> None:
    assert "copies deleted: 0" in command("clear", "--copies")[1]
    laptop.function()("a")
    with local() as cache:
        cache.set("own", value_of(1))
        for where in ["--local"], ["--cluster", laptop.cluster.address]:
            assert "large values on this machine: 1, 19" in command("status", *where)[1]

        assert command("clear", "--copies", "--all")[0] != 0
        assert command("clear", "--copies")[1].startswith("copies deleted: 1, which took 19")
        assert "large values on this machine: 0" in command("status", "--local")[1]
        assert (len(laptop.files), cache.get("own")) == (1, value_of(1))


OPENERS: dict[str, Callable[..., Client]] = {
    "Client": Client,
    "connect": lambda address, **options: connect(nodes=address, **options),
    "from_env": lambda address, **options: Client.from_env(nodes=address, **options),
}


@pytest.mark.slow_after_first
@pytest.mark.parametrize("opener", OPENERS)
@pytest.mark.parametrize(
    ("argument", "variable"),
    [(None, "off"), (None, "None"), ("folder", "off"), ("off", ""), (False, "folder")],
)
def test_no_copy_is_kept_if_either_the_argument_or_the_variable_says_so(
    laptop: Laptop, monkeypatch: Patch, opener: str, argument: Any, variable: str
) -> None:
    monkeypatch.chdir(laptop.home)
    monkeypatch.setenv("TIERCLUSTER_DISK_CACHE", variable)
    with OPENERS[opener](laptop.cluster.address, disk_cache=argument, timeout=WAIT_S) as client:
        client.cached(untracked=["WORLD"])(result)("a")
    assert not list(laptop.home.rglob("store"))


def test_a_word_for_yes_is_not_a_folder_either() -> None:
    with pytest.raises(ValueError, match="disk_cache cannot be 'on'"):
        Client(disk_cache="on")


def test_copies_never_evict_local_results_and_make_way_for_them(laptop: Laptop) -> None:
    limit_bytes = 4 * 2**20
    function = laptop.function()
    with local(size=limit_bytes) as cache:
        own = {f"own {number}": Random(number).randbytes(SIZE_BYTES) for number in range(13)}
        for key in list(own)[:6]:
            cache.set(key, own[key])

        for name in range(20):
            function(name)
            assert sum(file.stat().st_size for file in laptop.files) < limit_bytes
        laptop.fetches = 0
        function(19)
        assert (laptop.fetches, len(laptop.files) > 12) == (0, True)

        for key in list(own)[6:]:
            cache.set(key, own[key])
        assert cache.get_many(own) == own


def test_disk_cache_size_limits_the_copies(laptop: Laptop) -> None:
    function = laptop.function(disk_cache_size="1MiB")
    for name in range(7):
        function(name)
    assert len(laptop.files) == 5


def test_a_nearly_full_disk_gets_no_copy(laptop: Laptop, monkeypatch: Patch) -> None:
    usage = SimpleNamespace(total=2**40, free=2**30 + SIZE_BYTES // 2)
    monkeypatch.setattr(shutil, "disk_usage", lambda _path: usage)
    function = laptop.function()
    assert function("a") == function("a")
    assert (WORLD.runs, laptop.files) == (1, [])


@pytest.mark.parametrize("method", ["allocate", "write", "seal"])
def test_a_failing_copy_costs_one_download_and_no_warning(
    laptop: Laptop, monkeypatch: Patch, caplog: pytest.LogCaptureFixture, method: str
) -> None:
    monkeypatch.setattr(PartFile, method, failing(errno.ENOSPC))
    client = laptop.client()
    function = client.cached(untracked=["WORLD"])(result)
    assert function("a") == function("a") == value_of(1)
    assert (WORLD.runs, laptop.fetches, laptop.files) == (1, 1, [])
    assert (client.stats().errors, caplog.messages) == (0, [])


def test_copies_are_written_without_threads_too(laptop: Laptop, monkeypatch: Patch) -> None:
    monkeypatch.setattr(copies, "start_helpers", lambda _work, _count: None)
    function = laptop.function()
    function("a")
    laptop.files[0].unlink()
    assert function("a") == function("a") == value_of(1)
    assert laptop.fetches == 1


def test_a_hanging_disk_does_not_hold_up_a_call(laptop: Laptop, monkeypatch: Patch) -> None:
    is_over = threading.Event()
    monkeypatch.setattr(copies, "MAX_DELAY_S", 0.0)
    monkeypatch.setattr(PartFile, "write", lambda *_: is_over.wait(WAIT_S))
    function = laptop.function()
    function("a")
    assert not any(file.stat().st_mode & 0o777 == 0o400 for file in laptop.files)
    is_over.set()
    assert (function("a"), WORLD.runs) == (value_of(1), 1)


@pytest.mark.parametrize("seed", [1, 4], ids=["plain", "compressed"])
def test_the_copy_is_written_during_the_transfer(
    laptop: Laptop, monkeypatch: Patch, seed: int
) -> None:
    has_written = threading.Event()

    def write(*arguments: Any, real: Any = NewCopy.write) -> None:
        real(*arguments)
        has_written.set()

    def finish_upload(*arguments: Any, real: Any = Upload.finish) -> Any:
        assert has_written.wait(WAIT_S)
        return real(*arguments)

    def read_stored(*arguments: Any, real: Any = Download.read_stored) -> Any:
        yield from real(*arguments)
        assert has_written.wait(WAIT_S)

    WORLD.seed = seed
    monkeypatch.setattr(compression, "helper_count", lambda _size_bytes: 1)
    monkeypatch.setattr(NewCopy, "write", write)
    monkeypatch.setattr(Upload, "finish", finish_upload)
    monkeypatch.setattr(Download, "read_stored", read_stored)
    function = laptop.function()
    function("a")
    laptop.files[0].unlink()
    has_written.clear()
    assert (function("a"), WORLD.runs, len(laptop.files)) == (value_of(seed), 1, 1)


@pytest.mark.slow_after_first
@pytest.mark.parametrize("seed", range(8))
def test_no_read_is_stale(laptop: Laptop, seed: int) -> None:
    """Three clients share a disk that fails, and a fourth keeps no copies."""
    random = Random(seed)
    size_bytes = 2**20  # five of the six results
    functions = [
        laptop.function(),
        laptop.function(disk_cache_size=size_bytes),
        laptop.function(disk_cache=laptop.home, disk_cache_size=size_bytes),
        laptop.function(disk_cache=False),
    ]
    seed_by_name: dict[str, int] = {}  # the model
    earlier_contents = [b""]
    hits_from_copies = 0

    def damage(file: Path) -> None:
        content = bytearray(file.read_bytes())
        earlier_contents.append(bytes(content))
        if content:
            content[random.randrange(min(len(content), SIZE_BYTES))] ^= 1
        file.unlink()
        file.write_bytes(random.choice([content, content[:-1], *earlier_contents[-3:]]))

    for WORLD.seed in range(120):
        function = random.choice(functions)
        name = random.choice("abcdef")
        earlier_contents += [file.read_bytes() for file in laptop.files[:1]]

        with Patch.context() as patch:
            match random.randrange(20):
                case 0 | 1 if laptop.files:
                    damage(random.choice(laptop.files))
                case 2:
                    method = random.choice(["allocate", "write", "seal"])
                    patch.setattr(PartFile, method, failing(errno.ENOSPC))
                case 3:  # as if the client were killed before it could store the copy's entry
                    patch.setattr(NewCopy, "publish", lambda _copy: None)
                    patch.setattr(NewCopy, "close", lambda _copy: None)
                case 4 if laptop.files:
                    shutil.rmtree(laptop.files[0].parents[random.randrange(3)])

            match random.randrange(8):
                case 0:
                    function.invalidate(name)
                    seed_by_name.pop(name, None)
                case 1:
                    function.refresh(name)
                    seed_by_name[name] = WORLD.seed
                case _:
                    runs, fetches = WORLD.runs, laptop.fetches
                    is_miss = name not in seed_by_name
                    assert is_value(function(name), seed_by_name.setdefault(name, WORLD.seed))
                    assert WORLD.runs == runs + is_miss
                    hits_from_copies += not is_miss and laptop.fetches == fetches

    assert hits_from_copies > 10
