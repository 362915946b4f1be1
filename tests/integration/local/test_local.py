"""`tiercluster.local`: its directory, its commands, and the processes that share it."""

from __future__ import annotations

import asyncio
import copy
import json
import os
import pickle
import shutil
import signal
import sqlite3
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import nullcontext
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest
from click.testing import CliRunner

import tiercluster
from tests.harness.local_caches import command, local, program, said, store_in, wait_until
from tests.harness.locks import take_lock
from tests.harness.mounts import Ext4Disk, new_place
from tests.harness.pages import BLOCK, asserting
from tests.harness.persistence import persistence
from tests.harness.process import WAIT_TIMEOUT_S, environment, python_output
from tiercluster import AsyncClient, Client
from tiercluster.cli.main import COMMANDS, cli
from tiercluster.embedded.embedded_store import EmbeddedStore
from tiercluster.errors import Unavailable
from tiercluster.operations import local_directory
from tiercluster.operations.local_directory import LocalDirectory

NOBODY = 65534
slow = pytest.mark.slow
needs_root = pytest.mark.skipif(
    os.geteuid() != 0, reason="needs root, to be a second user or to mount"
)


def use(place: Path) -> None:
    with local(place, on_error="raise") as cache:
        cache.get("k")


def status(place: Path) -> Any:
    code, text = command("status", "--json", "--local", place)
    assert code == 0, text
    return json.loads(text)


@pytest.fixture(scope="module")
def shared() -> Iterator[tuple[Path, Client]]:
    with new_place() as path, local(path) as client:
        yield path, client


# --- one cache ------------------------------------------------------------------------------------


def test_what_was_stored_is_there_next_time_with_the_same_size_and_keys(place: Path) -> None:
    def key_of_a_call_with(client: Client) -> Any:
        return client.cached()(lambda argument: 1).key_for(client)

    with local(place, size="64MiB") as cache:
        cache.set("a", 1)
        key = key_of_a_call_with(cache)
    with pytest.raises(Unavailable, match="closed"):
        cache.get("a")
    with local(place) as cache:
        assert cache.get("a") == 1
        assert key_of_a_call_with(cache) == key
        assert status(place)["limit_bytes"] == 64 * 2**20


def test_all_kinds_of_clients_share_the_cache(shared: tuple[Path, Client]) -> None:
    place, cache = shared

    async def write() -> None:
        async with tiercluster.async_local(place, timeout=WAIT_TIMEOUT_S) as other:
            assert isinstance(other, AsyncClient)
            await other.set("kinds", 1)

    asyncio.run(write())
    for other in (local(place), pickle.loads(pickle.dumps(cache)), copy.copy(cache)):
        with other:
            assert other.get("kinds") == 1
    cache.namespaced("other").close()
    assert cache.get("kinds") == 1


def test_commands_reach_it_by_its_directory(
    shared: tuple[Path, Client], monkeypatch: pytest.MonkeyPatch
) -> None:
    place, cache = shared
    cache.set("command", "hello")
    assert command("get", "command", "--local", place) == (0, "hello\n")
    assert command("set", "typed", "1", "--local", place) == (0, "")
    assert cache.exists("typed")
    assert command("incr", "count", "--by=5", "--local", place) == (0, "5\n")
    assert command("scan", "cou", "--local", place) == (0, "count\n")
    assert command("ttl", "count", "--local", place)[0] == 0
    assert command("delete", "count", "--local", place)[0] == 0
    assert not cache.exists("count")
    assert command("status", "--local", place / "typo")[0] == 4
    assert command("status", "--local", place, "--cluster", "a:1")[0] == 2
    assert not (place / "typo").exists()
    monkeypatch.setenv("XDG_CACHE_HOME", str(place))
    assert command("get", "--local", "command") == (0, "hello\n")
    assert command("--local", "get", "command") == (0, "hello\n")
    assert command("get", "command", "--local", "")[0] == 2


def test_a_client_shows_where_its_files_are_but_is_hashed_as_before(place: Path) -> None:
    with local(place) as cache:
        cache.set("k", 1)
        [own] = place.iterdir()
        assert repr(str(own)) in repr(cache)
    assert EmbeddedStore.of(place).identity_for_keys() == str(place)


def test_status_counts_what_is_stored(place: Path) -> None:
    with local(place, size="64MiB") as cache:
        cache.set_many({"small": 1, "large": os.urandom(2**21)}, tags=["t"])
    found = status(place)
    own = str(LocalDirectory(place).name)
    assert (found["directory"], found["entries"], found["files"]) == (own, 2, 1)
    assert 2**21 < found["used_bytes"] < 2**22
    assert "entries: 2\n" in command("status", "--local", place)[1]


def test_doctor_finds_damage_and_an_unusable_directory(place: Path) -> None:
    def problems() -> tuple[int, list[str]]:
        result = CliRunner().invoke(cli, ["doctor", "--json", f"--local={place}"])
        lines = json.loads(result.stdout)
        return result.exit_code, [line["text"] for line in lines if line["level"] != "ok"]

    value = os.urandom(100)
    with local(place, size="64MiB") as cache:
        cache.set_many({"k": value, "other key": 1})
    assert problems() == (0, [])
    for file in store_in(place).glob("cache.db*"):
        file.write_bytes(file.read_bytes().replace(value, bytes(100)))
    assert problems() == (0, ["damaged and removed: 1"])
    assert problems() == (0, [])
    for file in store_in(place).glob("cache.db*"):
        file.write_bytes(file.read_bytes().replace(b"other key", b"wrong key"))
    assert problems() == (0, ["a damaged database was set aside"])
    assert "was set aside" in command("status", "--local", place)[1]
    LocalDirectory(place).path.chmod(0o755)
    code, [text] = problems()
    assert (code, "accessible to other users" in text) == (1, True)


def test_doctor_warns_of_a_size_that_the_disk_cannot_hold(place: Path) -> None:
    with local(place, size=2 * shutil.disk_usage(place).total) as cache:
        cache.set("k", 1)
    assert "evict values before it reaches its size limit" in command("doctor", "--local", place)[1]


@slow
def test_all_other_commands_say_that_they_need_a_cluster(place: Path) -> None:
    working = {"get", "set", "delete", "ttl", "incr", "scan", "gateway"}
    working |= {"functions", "clear", "export", "import", "status", "doctor", "outdated", "keep"}
    for name in COMMANDS.keys() - working:
        code, text = command(name, f"--local={place}")
        assert (code, f"`tiercluster {name}` needs a cluster" in text) == (2, True)
    assert "needs a cluster" in command("--local", "tier", "list")[1]


LOCAL_COMMANDS = """
import sys
from tiercluster.cli.main import cli

for words in "set k 1", "functions", "status", "doctor", "export {}", "import {}", "clear --all":
    try:
        cli([*words.format(sys.argv[1] + "/all.zip").split(), "--local", sys.argv[1]])
    except SystemExit as end:
        assert not end.code, words
print({"zmq", "ssl", "tiercluster.node", "tiercluster.tiermap"} & set(sys.modules))
"""


@slow
def test_commands_load_nothing_of_a_cluster(place: Path) -> None:
    use(place)
    assert python_output("-c", LOCAL_COMMANDS, place).splitlines()[-1] == "set()"


@slow
def test_it_opens_no_socket_and_starts_no_process(place: Path) -> None:
    code = """
events = set()
sys.addaudithook(lambda event, _: events.add(event))
with tiercluster.local(place) as cache:
    cache.cached(lock=True)(lambda: os.urandom(2**21))()
print(events & {"socket.__new__", "subprocess.Popen", "os.fork", "os.posix_spawn"})
print("zmq" in sys.modules)
"""
    with program(code, place) as script:
        assert (said(script), said(script)) == ("set()", "False")


def test_costly_values_are_persistent_unless_that_is_turned_off(
    shared: tuple[Path, Client],
) -> None:
    place, cache = shared
    cache.set("costly", 1, cost=0.2)
    cache.set("cheap", 1)
    with local(place, persist=False) as other:
        other.set("fleeting", 1, cost=0.2)
    assert persistence(cache, "costly", "cheap", "fleeting") == [True, False, False]


STRANGER = """
import os, sys
from pathlib import Path

home = Path(sys.argv[1])
files = [home, *home.rglob("*")]
os.setgroups([]), os.setgid(65534), os.setuid(65534)
print([file for file in files if os.access(file, os.R_OK) or os.access(file, os.W_OK)])
"""


@needs_root
@pytest.mark.linux
def test_another_user_gets_nothing_from_its_files(shared: tuple[Path, Client]) -> None:
    place, cache = shared
    cache.set("mine", "a secret")
    assert python_output("-c", STRANGER, LocalDirectory(place).path) == "[]\n"


# --- what is refused ------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("arguments", "kind", "text"),
    [
        ({"size": 64}, ValueError, "size.* at least"),
        ({"size": "much"}, ValueError, "size: 'much' is not a size"),
        ({"size": []}, TypeError, "size must be"),
        ({"cold": "1GiB"}, TypeError, "no argument 'cold'"),
        ({"credentials": "keys"}, TypeError, "no argument 'credentials'"),
        ({"on_error": "shrug"}, ValueError, "on_error"),
        ({"directory": ""}, ValueError, "empty"),
    ],
)
def test_a_wrong_argument_is_named_and_creates_nothing(
    place: Path, arguments: dict[str, Any], kind: type[Exception], text: str
) -> None:
    with pytest.raises(kind, match=text):
        tiercluster.local(**{"directory": place} | arguments)
    assert not LocalDirectory(place).path.exists()


def test_a_directory_that_others_could_have_prepared_is_refused(place: Path) -> None:
    home = LocalDirectory(place).path
    home.mkdir()
    home.chmod(0o755)
    with pytest.raises(Unavailable, match="accessible to other users"):
        use(place)
    home.chmod(0o700)
    home.symlink_to(home.rename(place / "elsewhere"))
    with pytest.raises(Unavailable, match="is a link"):
        use(place)


def contents(folder: Path) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}


@slow
def test_a_copy_with_hard_links_has_the_values_and_changes_nothing_of_its_origin(
    place: Path,
) -> None:
    values = {"small": b"1", "large": os.urandom(2**21)}
    with local(origin := place / "origin") as cache:
        cache.set_many(values)
    before = contents(origin)
    with local(shutil.copytree(origin, place / "copy", copy_function=os.link)) as cache:
        assert cache.get_many(values) == values
        cache.set_many(dict.fromkeys(values, b"2"))
    assert contents(origin) == before


@pytest.mark.parametrize("flags", ["-a", "-al"], ids=["copied", "hard links"])
@pytest.mark.linux
def test_the_copy_of_a_cache_in_use_is_a_cache_of_its_own(place: Path, flags: str) -> None:
    with local(place / "origin") as cache:
        cache.set_many({"ours": "before", "theirs": "before"})
        subprocess.run(["cp", flags, place / "origin", place / "copy"], check=True)
        with local(place / "copy") as other:
            other.set("theirs", "after")
            cache.set("ours", "after")
            assert (other.get("ours"), other.get("theirs")) == ("before", "after")
        assert (cache.get("ours"), cache.get("theirs")) == ("after", "before")


@slow
@pytest.mark.parametrize("plant", [os.symlink, os.link, lambda victim, path: os.mkfifo(path)])
def test_nothing_is_written_through_what_was_planted_in_place_of_a_file(
    place: Path, plant: Callable[[Path, Path], None]
) -> None:
    (victim := place / "thesis").write_text("years of work")
    names = ["cache.db", "cache.db-wal", "cache.db-shm", "cache.db-journal", "synced", "reserve"]
    for number, name in enumerate([*names, "../lock", "../.gitignore"]):
        use(parent := place / str(number))
        (store_in(parent) / name).unlink(missing_ok=True)
        plant(victim, store_in(parent) / name)
        with local(parent) as cache:
            assert (cache.set("k", 1), cache.set("k", 2), cache.get("k")) == (True, True, 2), name
        assert victim.read_text() == "years of work", name


@pytest.mark.slow_after_first
@pytest.mark.parametrize("name", ["store", "store/files", "store.new", "users", "damaged"])
def test_a_planted_link_to_a_folder_is_not_followed(place: Path, name: str) -> None:
    use(place)
    (outside := place / "outside").mkdir()
    (outside / "thesis").write_text("years of work")
    path = LocalDirectory(place).path / name
    shutil.rmtree(path, ignore_errors=True)
    path.symlink_to(outside)
    with local(place) as cache:
        assert cache.set("k", os.urandom(2**21))
        assert contents(outside) == {outside / "thesis": b"years of work"}


@needs_root
def test_a_directory_of_another_user_is_refused(place: Path) -> None:
    LocalDirectory(place).path.mkdir(0o700)
    os.chown(LocalDirectory(place).path, NOBODY, NOBODY)
    with pytest.raises(Unavailable, match=f"another user.*chown -R {os.geteuid()} "):
        use(place)


def swap(place: Path) -> Path:
    """Do what another user could: put another directory in the place of ours."""
    home, other = LocalDirectory(place).path, LocalDirectory(place / "other")
    other.prepare()
    other.path.chmod(0o777)
    home.rename(place / "aside")
    return other.path.rename(home)


def test_a_client_uses_nothing_of_a_directory_that_was_swapped_for_its_own(place: Path) -> None:
    with local(place / "other") as stranger:
        stranger.set("k", "planted")
    with local(place, on_error="miss") as cache:
        cache.set("k", "ours")
        before = contents(planted := swap(place))
        assert cache.get("k") in ("ours", None)
        cache.set("secret", os.urandom(2**21))
    with pytest.raises(Unavailable, match="accessible to other users"):
        use(place)
    assert contents(planted) == before


@pytest.mark.linux
def test_a_shared_parent_is_allowed_and_an_opened_directory_stays_the_same(place: Path) -> None:
    place.chmod(0o777)
    (named := LocalDirectory(place)).prepare()
    directory = named.open_pinned()
    swap(place)
    assert directory.path.samefile(place / "aside")


@pytest.mark.parametrize(("mode", "is_safe"), [(0o755, True), (0o1777, True), (0o775, False)])
def test_without_proc_no_ancestor_may_be_open_to_other_users(
    place: Path, monkeypatch: pytest.MonkeyPatch, mode: int, is_safe: bool
) -> None:
    monkeypatch.setattr(local_directory, "OWN_PROCESS", Path("/nowhere"))
    place.chmod(mode)
    with nullcontext() if is_safe else pytest.raises(Unavailable, match="can replace"):
        use(place / "below")


def test_a_file_and_the_data_of_a_node_are_refused(place: Path) -> None:
    (place / "lock").touch()
    (place / "cold").mkdir()
    with pytest.raises(Unavailable, match="tiercluster start"):
        use(place)
    with pytest.raises(Unavailable, match="cannot use the local cache"):
        use(place / "lock")


def test_nfs_is_refused_and_is_not_the_default(
    place: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setenv("XDG_CACHE_HOME", str(place / "cache"))
    assert repr(str(LocalDirectory(place / "cache").name)) in repr(tiercluster.async_local())
    device = place.stat().st_dev
    mount = f"36 25 {os.major(device)}:{os.minor(device)} / /home rw shared:1 - nfs4 h:/home rw\n"
    (place / "mounts").write_text(mount)
    monkeypatch.setattr("tiercluster.platforms.proc.MOUNTS", place / "mounts")
    with pytest.raises(Unavailable, match=r"network file system \(nfs4\)"):
        use(place / "new")
    assert not (place / "new").exists()
    spare = f"/var/tmp/tiercluster-{os.geteuid()}"
    assert EmbeddedStore.of(None).location == EmbeddedStore.of(None).location == spare
    (warning,) = caplog.messages
    assert "cache is on a network file system (nfs4), so the local cache is kept in /var" in warning


def test_the_cache_of_another_user_id_is_named_when_a_new_one_begins_beside_it(
    place: Path, caplog: pytest.LogCaptureFixture
) -> None:
    (other := place / f"tiercluster-{os.geteuid() + 1}").mkdir()
    code, text = command("status", "--local", place)
    assert (code, f"{other} is the cache of another user id" in text) == (4, True)
    for _ in range(2):
        use(place)
    (warning,) = caplog.messages
    assert f"the local cache starts empty: {other} is" in warning


@pytest.mark.parametrize("kind", ["local", "async_local", "pickled"])
def test_functions_run_without_a_cache_that_cannot_be_used(
    place: Path, caplog: pytest.LogCaptureFixture, kind: str
) -> None:
    async def in_a_loop() -> object:
        async with tiercluster.async_local(place / "file") as cache:
            return await cache.get_or_set("k", lambda: 4)

    (place / "file").touch()
    if kind == "async_local":
        assert asyncio.run(in_a_loop()) == 4
    else:
        with local(place / "file") as first:
            if kind == "pickled":
                caplog.clear()
            with pickle.loads(pickle.dumps(first)) if kind == "pickled" else first as cache:
                assert list(map(cache.cached(lambda n: n * n), range(3))) == [0, 1, 4]
                with pytest.raises(Unavailable, match="cannot use the local cache"):
                    cache.get("k")
    [warning] = caplog.messages
    assert "cannot use the local cache" in warning


@slow
def test_the_probe_opens_the_cache_once_its_directory_can_be_used(
    place: Path, caplog: pytest.LogCaptureFixture
) -> None:
    (place / "later").touch()
    with local(place / "later") as cache:
        assert cache.get_or_set("k", 1) == 1
        (place / "later").unlink()
        wait_until(lambda: "is back" in caplog.text)
        assert [cache.get_or_set("k", 2), cache.get_or_set("k", 3)] == [2, 2]
    assert len(caplog.messages) == 2


# --- processes come and go ------------------------------------------------------------------------


@pytest.mark.slow
def test_twenty_processes_at_once_create_one_cache_which_outlives_their_kill(
    place: Path,
) -> None:
    code = f"""
tiercluster.local
for _ in range(20):
    if not os.fork():
        cache = tiercluster.local(place, timeout={WAIT_TIMEOUT_S})
        os.write(1, b"%d\\n" % cache.incr("callers", initial=0))
        break
sys.stdin.read()
"""
    with program(code, place, start_new_session=True) as callers:
        assert sorted(int(said(callers)) for _ in range(20)) == list(range(1, 21))
        os.killpg(callers.pid, signal.SIGKILL)
    with local(place) as cache:
        assert cache.get("callers") == 20


@slow
def test_the_child_of_a_fork_keeps_its_client_and_workers_share_a_cached_function(
    place: Path,
) -> None:
    code = f"""
import cloudpickle, subprocess
cache = tiercluster.local(place, timeout={WAIT_TIMEOUT_S})
pid_of = cache.cached(key="pid")(lambda: os.getpid())
worker = "import pickle, sys; print(pickle.load(sys.stdin.buffer)())"
subprocess.run([sys.executable, "-c", worker], input=cloudpickle.dumps(pid_of))
if os.fork():
    cache.close()
    print("closed")
else:
    input()
    print(pid_of())
"""
    with program(code, place) as script:
        computed, _ = said(script), said(script)
        script.wait(WAIT_TIMEOUT_S)
        print(file=script.stdin, flush=True)
        assert said(script) == computed


def test_living_clients_go_on_when_the_directory_is_removed(place: Path) -> None:
    other = tiercluster.async_local(place)
    with asyncio.Runner() as runner, local(place) as cache:
        cache.set("a", 1)
        assert runner.run(other.get("a")) == 1
        shutil.rmtree(LocalDirectory(place).path)
        assert cache.get("a") is None
        assert cache.set("b", 2)
        assert runner.run(other.get_many("ab")) == {"b": 2}
        runner.run(other.aclose())


@slow
def test_a_lock_keeps_other_processes_out(place: Path) -> None:
    code = "tiercluster.local(place).get_or_set('job', lambda: input('held\\n'), lock=True)"
    with program(code, place) as holder, local(place) as rival:
        assert said(holder) == "held"
        assert not take_lock(rival, "job")
        holder.communicate("\n", WAIT_TIMEOUT_S)
        assert take_lock(rival, "job")


def test_a_new_size_applies_to_a_cache_in_use_and_keeps_its_values(place: Path) -> None:
    with local(place, size="64MiB") as first:
        first.set("a", 1)
        with local(place, size="32MiB") as second:
            assert second.get("a") == 1
        first.set("b", 2)
        assert status(place)["limit_bytes"] == 32 * 2**20


@pytest.mark.root
@needs_root
def test_the_size_survives_a_power_cut(place: Path, tmp_path: Path) -> None:
    disk = Ext4Disk(tmp_path / "disk.img", place)
    try:
        with local(place, size="64MiB") as cache:
            cache.set("k", 1, persist=True)
            disk.cut_power()
        wait_until(disk.try_to_unplug)
        disk.plug_in()
        assert status(place)["limit_bytes"] == 64 * 2**20
    finally:
        disk.unplug()


@slow
def test_the_examples_of_its_page_are_true(place: Path) -> None:
    page = (Path(tiercluster.__file__).parent.parent / "docs/functions/local-cache.md").read_text()
    blocks = BLOCK.findall(page)
    python = "\n".join(code for kind, code in blocks if kind == "python")
    python_output("-c", asserting(python), HOME=str(place))
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    commands = "".join(code for kind, code in blocks if kind == "sh")
    env = environment(HOME=str(place), PATH=path)
    assert subprocess.check_output(["bash", "-ec", commands], env=env).endswith(b"hello\n")


def test_a_database_that_cannot_be_opened_fails_the_call_and_is_kept(place: Path) -> None:
    with local(place) as cache:
        cache.set("k", 1)
    nowhere = partial(sqlite3.connect, place / "no such folder/cache.db")
    with (
        patch("tiercluster.embedded.database.Connection", lambda *_, **__: nowhere()),
        pytest.raises(Unavailable, match=r"cannot use the local cache.*unable to open"),
    ):
        use(place)
    with local(place) as cache:
        assert cache.get("k") == 1


def test_a_drive_that_ignores_permissions_is_named_as_the_cause_each_time(
    place: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    mkdir = os.mkdir

    def mkdir_for_all(path: Path, mode: int) -> None:
        mkdir(path, mode)
        Path(path).chmod(0o777)

    monkeypatch.setattr(os, "mkdir", mkdir_for_all)
    for _ in range(2):
        with pytest.raises(Unavailable, match=r"ignores file permissions.* another drive"):
            use(place)
