"""`tiercluster.local`: real nodes, started and stopped by their clients."""

from __future__ import annotations

import asyncio
import copy
import fcntl
import json
import os
import pickle
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, nullcontext, suppress
from dataclasses import asdict
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner
from tiercluster.client.local.node import BOOT, MAX_LINGER_S, MAX_STARTS, LocalNode

import tiercluster
from tests.chaos.crashes.sites import send, with_descendants
from tests.harness.mounts import Ext4Disk, new_place
from tests.harness.persistence import persistence
from tests.harness.process import WAIT_TIMEOUT_S, environment, python_output
from tiercluster import AsyncClient, Client
from tiercluster.cli.main import cli
from tiercluster.client.local import node as local_node
from tiercluster.client.setup import connection_of
from tiercluster.cluster import local_directory
from tiercluster.cluster.local_directory import TAGS, LocalDirectory, Serving
from tiercluster.cluster.net.curve_keys import renewed
from tiercluster.common import ports
from tiercluster.common.addresses import split
from tiercluster.common.codec import PROTOCOL
from tiercluster.errors import DeadlineExceeded, ProtocolError, Unavailable
from tiercluster.node.workers.local import COMPACT_ENTRIES, MAX_LOG_BYTES
from tiercluster.node.workers.saved_map import examine

from .test_docs import BLOCK, asserting

NOBODY = 65534
slow = pytest.mark.slow
needs_root = pytest.mark.skipif(
    os.geteuid() != 0, reason="needs root, to be a second user or to mount"
)


def local(place: Path, **options: Any) -> Client:
    return tiercluster.local(place, **{"timeout": WAIT_TIMEOUT_S, "linger": 0} | options)


def strict(place: Path) -> Client:
    return local(place, on_error="raise")


def told(place: Path) -> Any:
    return json.loads(LocalDirectory(place).serving.read_text())


def is_running(place: Path) -> bool:
    with suppress(FileNotFoundError), LocalDirectory(place).running.open() as file:
        try:
            fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except BlockingIOError:
            return True
    return False


def starts(place: Path) -> int:
    return LocalDirectory(place).log.read_text().count('"event": "ready"')


def wait_until(condition: Callable[[], object]) -> None:
    until = time.monotonic() + WAIT_TIMEOUT_S
    while not condition():
        assert time.monotonic() < until
        time.sleep(0.02)


def end_node(place: Path, number: int = signal.SIGKILL) -> None:
    os.kill(told(place)["pid"], number)
    wait_until(lambda: not is_running(place))


@pytest.fixture
def place() -> Iterator[Path]:
    with new_place() as path:
        yield path
        with suppress(OSError):  # pytest shows it if the test has failed
            print(LocalDirectory(path).log.read_text(errors="replace")[-10_000:])


@pytest.fixture(scope="module")
def shared() -> Iterator[tuple[Path, Client]]:
    with new_place() as path, local(path, hot="8MiB") as client:
        yield path, client


@contextmanager
def program(code: str, place: Path, **options: Any) -> Iterator[subprocess.Popen[str]]:
    """A script that has ``place``; it is killed at the end of the block."""
    script = f"import os, sys, tiercluster\nplace = {str(place)!r}\n{code}"
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with subprocess.Popen(
        [sys.executable, "-c", script], env=environment(), **pipes, **options
    ) as p:
        try:
            yield p
        finally:
            p.kill()


def said(process: subprocess.Popen[str]) -> str:
    assert process.stdout is not None
    return process.stdout.readline().strip()


# --- one node -------------------------------------------------------------------------------------


def test_what_was_stored_is_there_next_time_with_the_same_sizes_and_keys(place: Path) -> None:
    def key_of_a_call_with(client: Client) -> Any:
        return client.cached()(lambda argument: 1).key_for(client)

    with local(place, cold="64MiB") as cache:
        cache.set("a", 1)
        key = key_of_a_call_with(cache)
    assert not is_running(place)
    with pytest.raises(Unavailable, match="closed"):
        cache.get("a")
    assert not is_running(place)
    with local(place) as cache:
        assert cache.get("a") == 1
        assert key_of_a_call_with(cache) == key
        assert told(place)["sizes"]["cold"] == 64 * 2**20


def test_all_kinds_of_clients_share_the_node(shared: tuple[Path, Client]) -> None:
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
    assert starts(place) == 1


def command(*words: object) -> tuple[int, str]:
    result = CliRunner().invoke(cli, list(map(str, words)))
    return result.exit_code, result.output


def test_commands_reach_it_by_its_directory(
    shared: tuple[Path, Client], monkeypatch: pytest.MonkeyPatch
) -> None:
    place, cache = shared
    cache.set("command", "hello")
    assert command("get", "command", "--local", place) == (0, "hello\n")
    assert command("set", "typed", "1", "--local", place) == (0, "")
    assert persistence(cache, "typed") == [True]
    assert json.loads(command("status", "--json", "--local", place)[1])["cluster"] == "local"
    assert "command" in command("keys", "--hot", "--local", place)[1]
    assert json.loads(command("namespaces", "--json", "--local", place)[1])["namespaces"]
    assert command("status", "--local", place / "typo")[0] == 4
    assert command("status", "--local", place, "--cluster", "a:1")[0] == 2
    assert not (place / "typo").exists()
    monkeypatch.setenv("XDG_CACHE_HOME", str(place))
    assert command("get", "--local", "command") == (0, "hello\n")
    assert command("--local", "get", "command") == (0, "hello\n")
    assert command("get", "command", "--local", "")[0] == 2


def test_values_are_persistent_unless_that_is_turned_off(shared: tuple[Path, Client]) -> None:
    place, cache = shared
    cache.set("kept", 1)
    cache.incr("counted", initial=0)
    with local(place, persist=False) as other:
        other.set("fleeting", 1)
    assert persistence(cache, "kept", "counted", "fleeting") == [True, True, False]


SHOW_SYNCS = """
import gc, pickle
from asyncio import run
from tiercluster.cluster.session.operations import NodeOp
NodeOp.read_reply = lambda self, part, reply: print(reply.kind.name) or ()
c = tiercluster.local(place)
"""


@pytest.mark.slow_after_first
@pytest.mark.parametrize(
    ("code", "output"),
    [
        ("c.set('s', 1); del c; gc.collect()", "end SYNC"),
        ("c.set('s', 1); c.namespaced('n').close(); print('open'); c.close()", "open SYNC end"),
        ("c.get('s'); c.close(); tiercluster.local(place).get('s')", "end"),
        ("a = tiercluster.async_local(place); run(a.set('s', 1))", "end SYNC"),
        (
            "a = tiercluster.async_local(place); run(a.set('s', 1)); run(a.close())",
            "SYNC end",
        ),
        ("os.fork() or os._exit(0)", "end SYNC"),
        ("pickle.dumps(c)", "end SYNC"),
    ],
)
def test_a_program_that_may_have_written_waits_for_the_disk_once(
    shared: tuple[Path, Client], code: str, output: str
) -> None:
    with program(f"{SHOW_SYNCS}{code}\nprint('end')", shared[0]) as script:
        assert script.communicate(timeout=WAIT_TIMEOUT_S)[0].split() == output.split()


@slow
def test_a_close_gives_up_on_a_hung_node_and_starts_no_new_one(
    place: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(local_node, "SYNC_S", 0.2)
    with local(place) as last, local(place) as first:
        assert (first.set("a", 1), last.set("b", 2)) == (True, True)
        os.kill(told(place)["pid"], signal.SIGSTOP)
        try:
            first.close()
        finally:
            end_node(place)
    assert (caplog.text.count("may not be on disk"), starts(place)) == (1, 1)


def test_a_node_in_use_keeps_its_sizes_and_the_caller_is_told(
    shared: tuple[Path, Client], caplog: pytest.LogCaptureFixture
) -> None:
    place, _ = shared
    local(place, hot="16MiB").close()
    assert "keeps hot=8MiB" in caplog.text
    assert starts(place) == 1


STRANGER = """
import os, socket, ssl, sys, tempfile, encodings.idna
from pathlib import Path
from tiercluster import Client, errors
from tiercluster.cluster.net.curve_keys import make_keys
from tiercluster.cluster.protocol.codec import encode_request
from tiercluster.cluster.protocol.framing import TOKEN_BYTES, joined
from tiercluster.cluster.protocol.messages import CLIENT_ID_BYTES, Get, Hello, Kind, Request
from tiercluster.values.keys import Space

home, pid, address = Path(sys.argv[1]), int(sys.argv[2]), sys.argv[3]
files, server_key = list(home.rglob("*")), (home / "keys/cluster.key").read_text()
sockets = {os.readlink(fd) for fd in Path(f"/proc/{pid}/fd").iterdir() if fd.is_symlink()}
rows = [line.split() for line in open("/proc/net/tcp")]
listening = [r[1].split(":") for r in rows if r[3] == "0A" and f"socket:[{r[9]}]" in sockets]
assert len(listening) == 3 and {host for host, _ in listening} == {"0100007F"}
with Client(address, credentials=home / "keys", timeout=60) as owner:  # and all modules are loaded
    assert owner.get("mine") == "a secret"
os.setgroups([]), os.setgid(65534), os.setuid(65534)

def refused(attempt, *kinds):
    try:
        attempt()
    except kinds:
        return
    sys.exit("a stranger got in")

refused(lambda: os.listdir(home), PermissionError)
for file in files:
    refused(lambda: os.open(file, os.O_RDONLY), PermissionError)
with tempfile.TemporaryDirectory() as keys:
    make_keys(keys, "client")
    Path(keys, "cluster.key").write_text(server_key)
    for given in (None, keys):
        with Client(address, credentials=given, timeout=60) as client:
            refused(lambda: client.get("mine"), errors.Unavailable, errors.Unauthorized)
asked = (Kind.HELLO, Hello()), (Kind.GET, Get((Space(b"").encode_key("mine"),)))
ours = [Request(kind, 1, 0, 0, bytes(CLIENT_ID_BYTES), False, what) for kind, what in asked]
texts = b"GET / HTTP/1.0\\r\\n\\r\\n", b"GET mine\\r\\n", *(joined(encode_request(r)) for r in ours)
tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
tls.check_hostname, tls.verify_mode = False, ssl.CERT_NONE

def answer(port, text, has_tls):
    try:
        with socket.create_connection(("127.0.0.1", int(port, 16)), 5) as plain:
            if not has_tls:
                plain.sendall(text), plain.shutdown(socket.SHUT_WR)
                return plain.recv(4096)
            with tls.wrap_socket(plain) as wrapped:
                wrapped.sendall(bytes(TOKEN_BYTES) + text)
                return wrapped.recv(4096)
    except OSError:
        return b""

for _, port in listening:
    for text in texts:
        assert answer(port, text, False)[:1] in (b"", b"\\xff", b"\\x15")  # a greeting, an alert
        assert answer(port, text, True) == b""
"""


@needs_root
@pytest.mark.linux
def test_another_user_gets_nothing_from_its_files_or_its_ports(shared: tuple[Path, Client]) -> None:
    place, cache = shared
    cache.set("mine", "a secret")
    node = told(place)
    python_output("-c", STRANGER, LocalDirectory(place).path, str(node["pid"]), node["address"])


def test_the_log_is_bounded(shared: tuple[Path, Client]) -> None:
    log = LocalDirectory(shared[0]).log
    before = log.read_text()
    with log.open("a") as file:
        file.write("x" * 2 * MAX_LOG_BYTES)
    wait_until(lambda: log.stat().st_size < MAX_LOG_BYTES)
    assert log.with_suffix(".1").stat().st_size == MAX_LOG_BYTES
    log.write_text(before)


@pytest.mark.slow
def test_the_clients_are_light() -> None:
    heavy = {"asyncio", "click", "pysyncobj", "rich", "structlog"}
    heavy |= {"tiercluster.node", "tiercluster.tiermap.commands"}
    script = f"""
import sys, tiercluster
tiercluster.Client
print([name for name in sys.modules if name.startswith('tiercluster') and 'local' in name])
tiercluster.local
print({heavy} & set(sys.modules))
"""
    assert python_output("-c", script).split() == ["[]", "set()"]


def test_the_node_loads_no_web_server_and_no_terminal_library() -> None:
    heavy = {"click", "http.server", "prometheus_client", "rich.console", "tiercluster.calls"}
    imports = BOOT.partition("sys.exit")[0]
    assert python_output("-c", f"{imports}print({heavy} & set(sys.modules))") == "set()\n"


# --- what is refused ------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("arguments", "kind", "text"),
    [
        ({"hot": 64}, ValueError, "hot: .* at least 1MiB"),
        ({"cold": "much"}, ValueError, "cold: 'much' is not a size"),
        ({"warm": []}, TypeError, "warm must be"),
        ({"linger": MAX_LINGER_S + 1}, ValueError, "linger"),
        ({"credentials": "keys"}, TypeError, "no argument 'credentials'"),
        ({"on_error": "shrug"}, ValueError, "on_error"),
        ({"directory": ""}, ValueError, "empty"),
    ],
)
def test_a_wrong_argument_is_named_and_starts_nothing(
    place: Path, arguments: dict[str, Any], kind: type[Exception], text: str
) -> None:
    with pytest.raises(kind, match=text):
        tiercluster.local(**{"directory": place} | arguments)
    assert not LocalDirectory(place).starting.exists()


def test_a_directory_that_others_could_have_prepared_is_refused(place: Path) -> None:
    home = LocalDirectory(place).path
    home.mkdir()
    home.chmod(0o750)
    with pytest.raises(Unavailable, match="accessible to other users"):
        strict(place)
    home.chmod(0o700)
    home.symlink_to(home.rename(place / "elsewhere"))
    with pytest.raises(Unavailable, match="is a link"):
        strict(place)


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


@slow
def test_a_copy_starts_while_the_node_of_its_origin_runs(place: Path) -> None:
    with strict(origin := place / "origin") as cache:
        with strict(origin) as writer:
            writer.set("k", "before")
        saved_map = LocalDirectory(origin).data
        wait_until(lambda: examine(saved_map).saved.map.up)
        send(processes := with_descendants({told(origin)["pid"]}), signal.SIGSTOP)
        try:
            shutil.copytree(origin, place / "copy")
        finally:
            send(processes, signal.SIGCONT)
        with strict(place / "copy") as other:
            assert other.get("k") == "before"
            other.set("k", "after")
        assert cache.get("k") == "before"


@slow
@pytest.mark.parametrize("plant", [os.symlink, os.link, lambda victim, path: os.mkfifo(path)])
def test_a_node_writes_through_nothing_that_was_planted_among_its_files(
    place: Path, plant: Callable[[Path, Path], None]
) -> None:
    (victim := place / "thesis").write_text("years of work")
    names = (
        "log",
        "serving.new",
        "data/formats.new",
        "data/cold/store",
        "data/cold/ledger.db-commit",
    )
    LocalDirectory(place).prepare()
    (LocalDirectory(place).data / "cold").mkdir(parents=True)
    for name in names:
        plant(victim, LocalDirectory(place).path / name)
    with local(place) as cache:
        cache.set("k", 1)
    assert victim.read_text() == "years of work"


@needs_root
def test_a_directory_of_another_user_is_refused(place: Path) -> None:
    LocalDirectory(place).path.mkdir(0o700)
    os.chown(LocalDirectory(place).path, NOBODY, NOBODY)
    with pytest.raises(Unavailable, match=f"another user.*chown -R {os.geteuid()} "):
        strict(place)


def swap(place: Path) -> Path:
    """Do what another user could: put a directory with other keys in the place of ours."""
    home, other = LocalDirectory(place).path, LocalDirectory(place / "other")
    other.prepare()
    other.path.chmod(0o777)
    home.rename(place / "aside")
    return other.path.rename(home)


@pytest.mark.linux
def test_a_node_refuses_a_directory_that_was_swapped_after_its_client_has_checked_it(
    place: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def swap_and_run(*args: Any, **options: Any) -> Any:
        swap(place)
        return run(*args, **options)

    run = subprocess.run
    monkeypatch.setattr(subprocess, "run", swap_and_run)
    with pytest.raises(Unavailable, match="accessible to other users"):
        strict(place)
    assert {file.name for file in LocalDirectory(place).path.iterdir()} == {"keys", *TAGS}


def test_a_client_takes_neither_keys_nor_an_address_from_a_swapped_directory(place: Path) -> None:
    client = tiercluster.async_local(place)
    keys = connection_of(client).keys
    assert keys is not None
    serving = Serving("127.0.0.1:1", 1, "", PROTOCOL, "", "", {})
    (swap(place) / "serving").write_text(json.dumps(asdict(serving)))
    assert renewed(keys) is keys
    assert not list(LocalNode.of(place))


@pytest.mark.linux
def test_a_shared_parent_is_allowed_and_an_opened_directory_stays_the_same(place: Path) -> None:
    place.chmod(0o777)
    (named := LocalDirectory(place)).prepare()
    with named.opened() as directory:
        swap(place)
        assert directory.keys.samefile(place / "aside/keys")


@pytest.mark.parametrize(("mode", "is_safe"), [(0o755, True), (0o1777, True), (0o775, False)])
def test_without_proc_no_ancestor_may_be_open_to_other_users(
    place: Path, monkeypatch: pytest.MonkeyPatch, mode: int, is_safe: bool
) -> None:
    monkeypatch.setattr(local_directory, "OWN_PROCESS", Path("/nowhere"))
    place.chmod(mode)
    with nullcontext() if is_safe else pytest.raises(Unavailable, match="can replace"):
        tiercluster.async_local(place / "below", on_error="raise")


def test_a_file_and_the_data_of_another_node_are_refused(place: Path) -> None:
    (place / "lock").touch()
    (place / "cold").mkdir()
    with pytest.raises(Unavailable, match="tiercluster start"):
        strict(place)
    with pytest.raises(Unavailable, match="cannot run a local node"):
        strict(place / "lock")


def test_nfs_is_refused_and_is_not_the_default(
    place: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setenv("XDG_CACHE_HOME", str(place / "cache"))
    assert repr(str(place / "cache")) in repr(tiercluster.async_local())
    device = place.stat().st_dev
    mount = f"36 25 {os.major(device)}:{os.minor(device)} / /home rw shared:1 - nfs4 h:/home rw\n"
    (place / "mounts").write_text(mount)
    monkeypatch.setattr("tiercluster.platforms.proc.MOUNTS", place / "mounts")
    with pytest.raises(Unavailable, match=r"network file system \(nfs4\)"):
        strict(place / "new")
    assert not (place / "new").exists()
    assert LocalNode.of().directory.parent == LocalNode.of().directory.parent == Path("/var/tmp")
    (warning,) = caplog.messages
    assert "cache is on a network file system (nfs4), so local() keeps its cache in /var" in warning


def test_the_cache_of_another_user_id_is_named_when_a_new_one_begins_beside_it(
    place: Path, caplog: pytest.LogCaptureFixture
) -> None:
    (other := place / f"tiercluster-{os.geteuid() + 1}").mkdir()
    code, text = command("status", "--local", place)
    assert (code, f"{other} is the cache of another user id" in text) == (4, True)
    for _ in range(2):
        LocalNode.of(place).prepare()
    (warning,) = caplog.messages
    assert f"begins with an empty cache: {other} is" in warning


@pytest.mark.parametrize(
    ("difference", "kind", "text"),
    [
        ({"protocol": PROTOCOL + 1, "version": "9.0"}, ProtocolError, "tiercluster 9.0"),
        pytest.param(
            {"network": "another", "host": "box"},
            Unavailable,
            r"another container \(box\)",
            marks=pytest.mark.linux,
        ),
    ],
)
def test_a_node_that_is_of_no_use_and_has_clients_is_named(
    shared: tuple[Path, Client], difference: dict[str, Any], kind: type[Exception], text: str
) -> None:
    place, _ = shared
    serving, truth = LocalDirectory(place).serving, told(place)
    serving.write_text(json.dumps(truth | difference))
    try:
        with pytest.raises(kind, match=text):
            strict(place)
    finally:
        serving.write_text(json.dumps(truth))


@pytest.mark.parametrize(
    ("words", "text", "tries"),
    [("echo broken >&2", "broken", 1), ("", "without an error message", MAX_STARTS)],
)
def test_a_node_that_cannot_start_is_not_started_again_and_again(
    place: Path, monkeypatch: pytest.MonkeyPatch, words: str, text: str, tries: int
) -> None:
    python = place / "python"
    python.write_text(f"#!/bin/sh\necho >> {place}/tries\n{words}\n")
    python.chmod(0o700)
    monkeypatch.setattr(sys, "executable", str(python))
    with pytest.raises(Unavailable, match=f"cannot start: .*{text}"):
        strict(place)
    assert len((place / "tries").read_text()) == tries


@pytest.mark.parametrize("kind", ["local", "async_local", "pickled"])
def test_functions_run_without_a_node_that_cannot_start(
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
                with pytest.raises(Unavailable, match="cannot run a local node"):
                    cache.get("k")
    [warning] = caplog.messages
    assert "cannot run a local node" in warning


def test_functions_run_without_a_node_that_needs_credentials(
    shared: tuple[Path, Client], caplog: pytest.LogCaptureFixture
) -> None:
    with Client(told(shared[0])["address"], timeout=3600.0) as stranger:
        assert [stranger.get_or_set("k", n) for n in range(3)] == [0, 1, 2]
    [warning] = caplog.messages
    assert "requires credentials" in warning


@slow
def test_a_close_does_not_wait_for_a_frozen_node_that_a_function_has_waited_for(
    place: Path, caplog: pytest.LogCaptureFixture
) -> None:
    with local(place):  # so that the other client is not the last, which would see the node out
        with local(place, timeout=2.0) as cache:
            cache.set("k", 1)
            os.kill(told(place)["pid"], signal.SIGSTOP)
            assert cache.get_or_set("k", 2) == 2
        os.kill(told(place)["pid"], signal.SIGCONT)
    assert len(caplog.messages) == 1, "a sync would have failed, and said so"


@slow
def test_the_probe_starts_a_node_once_its_directory_can_be_used(
    place: Path, caplog: pytest.LogCaptureFixture
) -> None:
    (place / "later").touch()
    with local(place / "later") as cache:
        assert cache.get_or_set("k", 1) == 1
        (place / "later").unlink()
        wait_until(lambda: "is back" in caplog.text)
        assert [cache.get_or_set("k", 2), cache.get_or_set("k", 3)] == [2, 2]
    assert len(caplog.messages) == 2


def test_waiting_for_a_start_counts_towards_the_timeout_and_follows_on_error(place: Path) -> None:
    async def calls() -> None:
        with pytest.raises(DeadlineExceeded, match="has not started yet"):
            await plain.get("a")
        assert await lenient.get("a", "missed") == "missed"
        await plain.aclose()
        await lenient.aclose()

    plain = tiercluster.async_local(place, timeout=0.05)
    lenient = tiercluster.async_local(place, timeout=0.05, on_error="miss")
    with LocalDirectory(place).starting.open("w") as starting:
        fcntl.flock(starting, fcntl.LOCK_EX)
        asyncio.run(calls())


# --- processes come and go ------------------------------------------------------------------------


@slow
def test_a_directory_that_no_longer_names_its_cluster_begins_empty(place: Path) -> None:
    with tiercluster.local(place, linger=0, timeout=WAIT_TIMEOUT_S) as cache:
        cache.set("k", 1)
    wait_until(lambda: bool(list(place.glob("*/data/cold/clean"))))
    for pattern in ("*/data/cluster", "*/data/raft/member"):
        (path,) = place.glob(pattern)
        path.write_bytes(b"damaged")
    with tiercluster.local(place, linger=0, timeout=WAIT_TIMEOUT_S) as cache:
        assert cache.set("k", 2)


@pytest.mark.slow
def test_twenty_processes_at_once_start_one_node_which_ends_when_all_are_killed(
    place: Path,
) -> None:
    code = f"""
tiercluster.local
for _ in range(20):
    if not os.fork():
        cache = tiercluster.local(place, linger=0.5, timeout={WAIT_TIMEOUT_S})
        os.write(1, b"%d\\n" % cache.incr("callers", initial=0))
        break
sys.stdin.read()
"""
    with program(code, place, start_new_session=True) as callers:
        assert sorted(int(said(callers)) for _ in range(20)) == list(range(1, 21))
        os.killpg(callers.pid, signal.SIGKILL)
    wait_until(lambda: not is_running(place))
    assert starts(place) == 1
    with local(place) as cache:
        assert cache.get("callers") == 20


@slow
def test_scripts_in_a_row_share_a_start_and_ctrl_c_does_not_reach_the_node(place: Path) -> None:
    code = """
import signal
signal.signal(signal.SIGINT, signal.default_int_handler)  # a job in the background ignores it
cache = tiercluster.local(place, linger=600)
print(cache.set("a", 1))
input()
"""
    with program(code, place, start_new_session=True, stderr=subprocess.DEVNULL) as first:
        assert said(first) == "True"
        os.killpg(first.pid, signal.SIGINT)
        first.wait(WAIT_TIMEOUT_S)
        assert said(first) == "", "the node does not hold the script's pipe open"
    time.sleep(1)  # a node that was to stop would have begun
    with local(place) as cache:
        assert (cache.get("a"), starts(place)) == (1, 1)


@slow
def test_a_program_without_linger_ends_after_its_node_though_it_closes_nothing(place: Path) -> None:
    for code in ("tiercluster.local(place, linger=0)", "c = tiercluster.local(place, linger=0)"):
        with program(code, place) as script:
            assert script.wait(WAIT_TIMEOUT_S) == 0
        assert not is_running(place)


@slow
def test_the_child_of_a_fork_keeps_the_node_and_workers_share_a_cached_function(
    place: Path,
) -> None:
    code = f"""
import cloudpickle, subprocess
cache = tiercluster.local(place, linger=0, timeout={WAIT_TIMEOUT_S})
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
        time.sleep(1)  # a node that was to stop would have begun
        print(file=script.stdin, flush=True)
        assert (said(script), starts(place)) == (computed, 1)


@slow
def test_a_call_that_arrives_while_the_node_stops_finds_all_values(place: Path) -> None:
    values, large = {f"k{n}": os.urandom(100_000) for n in range(200)}, os.urandom(20 * 2**20)
    with local(place, linger=0.01) as cache:
        assert (cache.set_many(values), cache.set("large", large)) == ([], True)
        pid, log = told(place)["pid"], LocalDirectory(place).log
    wait_until(lambda: "local_node_stops" in log.read_text())
    os.kill(pid, signal.SIGSTOP)
    try:
        with program("c = tiercluster.local(place)\nprint('joined')\ninput()", place) as late:
            wait_until(lambda: is_locked(LocalDirectory(place).starting))
            time.sleep(5)  # a successor that did not wait would have failed
            for number in (signal.SIGTERM, signal.SIGCONT):  # a second signal does no harm
                os.kill(pid, number)
            assert said(late) == "joined"
            with local(place) as cache:
                assert cache.get_many(values) == values
                assert cache.get("large") == large
    finally:
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGCONT)


def is_locked(path: Path) -> bool:
    return local_directory.LockFile(path).is_held


@slow
def test_living_clients_get_a_new_node_whatever_became_of_the_old_one(place: Path) -> None:
    loop, other = asyncio.new_event_loop(), tiercluster.async_local(place, timeout=WAIT_TIMEOUT_S)
    with closing(loop), local(place, near_cache=10) as cache:
        cache.set("a", 1, persist=False)
        assert loop.run_until_complete(other.get("a")) == 1
        end_node(place, signal.SIGTERM)
        assert (loop.run_until_complete(other.get("a")), cache.get("a")) == (1, 1)
        end_node(place)
        assert cache.set("b", 2)
        assert loop.run_until_complete(other.get_many("ab")) == {"b": 2}
        with LocalDirectory(place).running.open() as running:
            path = LocalDirectory(place).path  # in which the new node may still be creating files
            wait_until(lambda: shutil.rmtree(path, ignore_errors=True) or not path.exists())
            fcntl.flock(running, fcntl.LOCK_SH)  # until the node has ended
        assert cache.set("c", 3)
        assert loop.run_until_complete(other.get_many("abc")) == {"c": 3}
        assert cache.get("b") is None
        loop.run_until_complete(other.aclose())


@slow
def test_a_node_uses_no_port_that_an_outgoing_connection_could_take(place: Path) -> None:
    with local(place):
        assert split(told(place)["address"])[1] < ports.HIGHEST


@slow
def test_only_the_calls_under_way_fail_when_the_node_dies(place: Path) -> None:
    def failures_until_a_miss() -> int:
        failures = 0
        while True:
            try:
                if cache.get("a") is None:
                    return failures
            except Unavailable:
                failures += 1

    with local(place) as cache, ThreadPoolExecutor(8) as threads:
        cache.set("a", 1)
        os.kill(told(place)["pid"], signal.SIGSTOP)
        callers = [threads.submit(failures_until_a_miss) for _ in range(8)]
        wait_until(lambda: all(caller.running() for caller in callers))
        os.kill(told(place)["pid"], signal.SIGKILL)
        assert max(caller.result(WAIT_TIMEOUT_S) for caller in callers) <= 1
        assert starts(place) == 2


@slow
def test_a_start_that_its_client_abandons_loses_nothing(place: Path) -> None:
    with local(place) as cache:
        cache.set("a", 1)
    with program("tiercluster.local(place, linger=0)", place):
        wait_until(lambda: is_running(place))
    wait_until(lambda: not is_running(place))
    with local(place) as cache:
        assert cache.get("a") == 1


@slow
def test_the_holder_of_a_lock_keeps_it_at_a_node_that_another_client_has_started(
    place: Path,
) -> None:
    with local(place) as holder, local(place) as rival, holder.lock("job", ttl=600):
        end_node(place)
        assert not rival.lock("job").acquire(timeout=12)


@slow
def test_new_sizes_replace_a_node_that_only_lingers_and_keep_its_values(place: Path) -> None:
    with local(place, linger=600, cold="64MiB") as cache:
        cache.set("a", 1)
    with local(place, cold="32MiB", hot="4MiB") as cache:
        assert cache.get("a") == 1
        assert [t.capacity_bytes for t in cache.tiers() if t.tier == "cold"] == [32 * 2**20]


@slow
def test_the_raft_log_that_each_start_replays_stays_short(place: Path) -> None:
    for run in range(1, COMPACT_ENTRIES // 4):
        with local(place) as cache:
            assert cache.incr("runs", initial=0) == run
    assert (LocalDirectory(place).data / "raft/snapshot").exists()


@slow
def test_a_first_start_that_dies_while_it_makes_its_key_does_not_spoil_the_next(
    place: Path,
) -> None:
    LocalDirectory(place).prepare()
    dying = "import os, zmq.auth; zmq.auth.create_certificates = lambda *_: os._exit(1)\n"
    python_output("-c", dying + BOOT, place, "{}")
    with local(place) as cache:
        assert cache.get("a") is None


@pytest.mark.root
@needs_root
def test_the_sizes_survive_a_power_cut(place: Path, tmp_path: Path) -> None:
    disk = Ext4Disk(tmp_path / "disk.img", place)
    try:
        with local(place, cold="64MiB"):
            end_node(place)
            disk.cut_power()
        wait_until(lambda: not disk.is_in_use)
        disk.unplug()
        disk.plug_in()
        assert told(place)["sizes"]["cold"] == 64 * 2**20
    finally:
        disk.unplug()


@slow
def test_a_start_that_fails_says_why(place: Path) -> None:
    tiercluster.async_local(place)
    LocalDirectory(place).data.touch()
    with pytest.raises(Unavailable, match="cannot start: cannot use --data"):
        strict(place)


@slow
def test_the_examples_of_its_page_are_true(place: Path) -> None:
    page = (Path(tiercluster.__file__).parent.parent / "docs/local.md").read_text()
    blocks = BLOCK.findall(page)
    python = "\n".join(code for kind, code in blocks if kind == "python")
    python_output("-c", asserting(python), HOME=str(place))
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    commands = "".join(code for kind, code in blocks if kind == "sh")
    env = environment(HOME=str(place), PATH=path)
    assert subprocess.check_output(["bash", "-ec", commands], env=env).endswith(b"hello\n")


@slow
def test_a_disk_that_cannot_be_opened_fails_the_start_and_keeps_the_cache(
    place: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with local(place) as cache:
        cache.set("k", 1)
    identity = LocalDirectory(place).data / "cold" / "store"
    aside = identity.rename(place / "aside")
    identity.mkdir()
    with pytest.raises(Unavailable, match=r"Is a directory.*The cache is kept"):
        strict(place).close()
    identity.rmdir()
    aside.rename(identity)
    monkeypatch.setattr(local_node, "FAILED_S", 0.0)
    with local(place) as cache:
        assert cache.get("k") == 1


@slow
def test_a_close_saves_new_values_however_often_the_cold_process_has_died(place: Path) -> None:
    with local(place):
        pid, log = told(place)["pid"], LocalDirectory(place).log
        for number in range(5):
            send(with_descendants({pid}) - {pid}, signal.SIGKILL)
            wait_until(lambda seen=number: log.read_text().count("cold_process_died") > seen)
            with local(place) as writer:
                writer.set(str(number), number)
    with local(place) as cache:
        assert len(cache.get_many(list("01234"))) == 5
