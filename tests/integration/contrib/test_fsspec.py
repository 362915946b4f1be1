"""What the file system for fsspec caches, and that it never returns an old file or a mix."""

from __future__ import annotations

import io
import itertools
import os
import pickle
import random
import tarfile
import time
import zipfile
from email.utils import formatdate
from pathlib import Path
from typing import Any

import pytest

from tiercluster import Client

fsspec = pytest.importorskip("fsspec")

from fsspec.implementations.ftp import FTPFileSystem  # noqa: E402
from fsspec.implementations.local import LocalFileSystem  # noqa: E402

from tiercluster.contrib import fsspec as adapter  # noqa: E402
from tiercluster.contrib.fsspec import MAX_BLOCKS, TierclusterFileSystem  # noqa: E402

BLOCK = 16
DATA = random.Random(0).randbytes(40 * BLOCK + 5)
_times = itertools.count(1_000_000)


class Target(LocalFileSystem):
    """``fetched``: the ranges that were read from it."""

    cachable = False

    def __init__(self, **options: Any) -> None:
        super().__init__(**options)
        self.fetched: list[tuple[int, int]] = []

    def cat_file(self, path: str, start: Any = None, end: Any = None, **options: Any) -> bytes:
        self.fetched.append((start, end))
        return super().cat_file(path, start, end, **options)


def write(path: Path, data: bytes) -> str:
    """A file that was written long ago."""
    path.write_bytes(data)
    os.utime(path, (0, next(_times)))
    return str(path)


@pytest.fixture
def client(nodes: str, request: pytest.FixtureRequest) -> Client:
    return Client(nodes, namespace=request.node.name, timeout=30.0)


@pytest.fixture
def fs(client: Client, monkeypatch: pytest.MonkeyPatch) -> TierclusterFileSystem:
    monkeypatch.setattr(adapter, "BLOCK_BYTES", BLOCK)
    return TierclusterFileSystem(Target(), nodes=client)


@pytest.fixture
def path(tmp_path: Path) -> str:
    return write(tmp_path / "file", DATA)


def test_what_one_machine_has_read_another_reads_from_the_cluster(fs: Any, path: str) -> None:
    assert fs.cat_file(path, 20, 40) == DATA[20:40]
    other = TierclusterFileSystem(Target(), nodes=fs.client)
    assert other.cat_file(path, 0, 70) == DATA[:70]
    assert (fs.fs.fetched, other.fs.fetched) == ([(16, 48)], [(0, 16), (48, 80)])


def test_a_large_read_is_made_of_bounded_requests(fs: Any, path: str) -> None:
    assert fs.cat(path) == DATA
    assert max(end - start for start, end in fs.fs.fetched) == MAX_BLOCKS * BLOCK


def test_any_range_reads_as_from_the_target(fs: Any, path: str) -> None:
    edges = [None, 0, 15, 16, 17, -1, -20, len(DATA), 10**6]
    for start, end in itertools.product(edges, edges):
        assert fs.cat_file(path, start, end) == DATA[start:end]
    with fs.open(path, block_size=10) as file:
        file.seek(-30, os.SEEK_END)
        assert [file.read(20), file.read(20), file.read()] == [DATA[-30:-10], DATA[-10:], b""]


def test_an_overwritten_file_is_read_anew(fs: Any, path: str) -> None:
    fs.cat(path)
    write(Path(path), DATA[::-1])
    assert fs.cat(path) == DATA[::-1]


def test_a_file_that_changes_while_it_is_open_is_never_mixed(fs: Any, path: str) -> None:
    with fs.open(path, cache_type="none") as file:
        assert file.read(BLOCK) == DATA[:BLOCK]
        write(Path(path), DATA[::-1])
        with pytest.raises(OSError, match="changed while it was being read"):
            file.read()
    assert len([*fs.client.scan()]) == 1


def test_files_whose_next_change_might_not_show_are_not_cached(fs: Any, tmp_path: Path) -> None:
    (recent := tmp_path / "recent").write_bytes(DATA)
    assert fs.cat_file(recent) == DATA
    timeless = TierclusterFileSystem(target_protocol="memory", nodes=fs.client)
    timeless.pipe(str(recent), b"text")
    assert timeless.read_text(str(recent)) == "text"
    timeless.rm(str(recent))
    assert not [*fs.client.scan()]


def test_a_member_of_an_archive_that_was_replaced_is_read_anew(fs: Any, tmp_path: Path) -> None:
    """Reproducible archives give all members one time."""
    member, archive = tarfile.TarInfo("member"), tmp_path / "all.tar"
    member.size = 3
    for data in (b"old", b"new"):
        with tarfile.open(archive, "w") as tar:
            tar.addfile(member, io.BytesIO(data))
        target = fsspec.filesystem("tar", fo=str(archive), skip_instance_cache=True)
        with target.of:
            assert TierclusterFileSystem(target, nodes=fs.client).cat_file("member") == data


class Ftp(FTPFileSystem):
    """fsspec's own, on a server that has the files of this machine."""

    cachable = False

    def _connect(self) -> None:
        self.ftp = self

    def mlsd(self, folder: str) -> Any:
        for file in Path(folder).iterdir():
            found = file.stat()
            modify = time.strftime("%Y%m%d%H%M%S", time.gmtime(found.st_mtime))
            yield file.name, {"type": "file", "size": found.st_size, "modify": modify}

    def cat_file(self, path: str, start: Any = None, end: Any = None) -> bytes:
        return Path(path).read_bytes()[start:end]

    def close(self) -> None:
        pass


def test_a_listing_that_the_target_remembers_hides_no_change(client: Client, path: str) -> None:
    fs = TierclusterFileSystem(Ftp("host"), nodes=client)
    assert fs.cat_file(path) == DATA
    assert [*client.scan()]
    write(Path(path), DATA[::-1])
    assert fs.cat_file(path) == DATA[::-1]


TOLD = {
    "http": lambda at: {"Last-Modified": formatdate(at, usegmt=True)},
    "nginx": lambda at: {"Last-Modified": formatdate(at, usegmt=True), "ETag": f"{int(at):x}"},
    "ftp": lambda at: {"modify": time.strftime("%Y%m%d%H%M%S", time.gmtime(at))},
    "iso": lambda at: {"updated": time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(at))},
    "webhdfs": lambda at: {"modificationTime": int(at * 1000)},
}


@pytest.mark.parametrize("target", TOLD)
@pytest.mark.parametrize(("age_s", "is_cached"), [(60, True), (0, False), (-60, False)])
def test_a_recent_time_is_seen_in_any_form_and_from_a_clock_that_is_ahead(
    fs: Any, path: str, target: str, age_s: int, is_cached: bool
) -> None:
    fs.fs.info = lambda _: {"type": "file", "size": 1, **TOLD[target](time.time() - age_s)}
    assert (fs.version(path) is not None) is is_cached


def test_a_time_that_cannot_be_read_is_no_version(fs: Any, path: str) -> None:
    fs.fs.info = lambda _: {"type": "file", "size": 1, "modify": "Dec 26 15:28"}
    assert fs.version(path) is None


def test_targets_with_other_options_share_nothing(fs: Any, path: str) -> None:
    """They may be two servers with files of the same name, size and time."""
    other = TierclusterFileSystem(Target(host="b"), nodes=fs.client)
    assert fs.head(path, 1) == other.head(path, 1)
    assert other.fs.fetched


@pytest.mark.parametrize("stored", [7, b"short", "x" * BLOCK])
def test_a_spoilt_block_is_fetched_again(fs: Any, path: str, stored: Any) -> None:
    fs.cat_file(path, 0, 1)
    fs.client.set(next(fs.client.scan()), stored)
    assert fs.cat_file(path, 0, BLOCK) == DATA[:BLOCK]


def test_with_a_secret_a_strangers_block_is_fetched_again(fs: Any, path: str, nodes: str) -> None:
    options = {"nodes": [nodes], "namespace": fs.client.namespace, "hmac_key": ["s" * 16]}
    signed = TierclusterFileSystem(Target(), **options)
    signed.cat_file(path, 0, 1)
    fs.client.set(next(fs.client.scan()), bytes(BLOCK))
    assert signed.cat_file(path, 0, BLOCK) == DATA[:BLOCK]


@pytest.mark.parametrize("sent", [DATA, DATA[:3]], ids=["all", "too little"])
def test_a_target_that_ignores_the_range_spoils_nothing(fs: Any, path: str, sent: bytes) -> None:
    fs.fs.cat_file = lambda *_, **__: sent
    if sent == DATA:
        assert fs.cat_file(path, 20, 40) == DATA[20:40]
    else:
        with pytest.raises(OSError, match="returned 3 bytes instead of 32"):
            fs.cat_file(path, 20, 40)


def test_with_on_error_miss_files_are_read_without_a_cluster(path: str) -> None:
    fs = TierclusterFileSystem(Target(), url="tier://127.0.0.1:1?timeout=0.05&on_error=miss")
    assert fs.cat(path) == DATA


def test_writes_and_transactions_are_the_targets(fs: Any, tmp_path: Path) -> None:
    with fs.transaction:
        fs.write_text(f"tiercluster::file://{tmp_path}/new", "text")
        assert not fs.exists(f"{tmp_path}/new")
    assert (tmp_path / "new").read_text() == "text"
    with pytest.raises(FileNotFoundError):
        fs.cat_file(tmp_path / "absent")


def test_urls_chain_and_share_one_client(nodes: str, client: Client, tmp_path: Path) -> None:
    with zipfile.ZipFile(archive := tmp_path / "all.zip", "w") as packed:
        packed.writestr("a.txt", "text")
    url = f"tiercluster::file://{write(archive, archive.read_bytes())}"
    ours = {"nodes": nodes, "namespace": client.namespace}
    with fsspec.open(f"zip://a.txt::{url}", "rt", tiercluster=ours) as file:
        assert file.read() == "text"
    assert len([*client.scan()]) == 1
    fs, name = fsspec.url_to_fs(url, tiercluster=ours, asynchronous=True)  # as zarr does
    assert fs.unstrip_protocol(name) == url
    assert pickle.loads(pickle.dumps(fs)).client is fs.client


@pytest.mark.slow
def test_pandas_reads_parquet_through_it(nodes: str, client: Client, tmp_path: Path) -> None:
    pandas = pytest.importorskip("pandas")
    frame = pandas.DataFrame({"n": range(500_000)})
    url = f"tiercluster::file://{write(tmp_path / 'a.parquet', frame.to_parquet())}"
    options = {"tiercluster": {"nodes": nodes, "namespace": client.namespace}}
    for _ in range(2):
        assert pandas.read_parquet(url, storage_options=options).equals(frame)
    assert len([*client.scan()]) > 1
