"""Archives at URLs, on the file systems that come with fsspec."""

from __future__ import annotations

import errno
import sys
import traceback
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import patch

import fsspec
import pytest
from click.testing import CliRunner
from fsspec.implementations.memory import MemoryFile, MemoryFileSystem

from tiercluster import Client, export_archive, import_archive, local
from tiercluster.cli.main import cli
from tiercluster.client.archives import remote
from tiercluster.errors import ArchiveError

IN_MEMORY = "memory://bucket/results.zip"


@pytest.fixture
def cache(tmp_path: Path) -> Iterator[Client]:
    with patch.dict(MemoryFileSystem.store), local(tmp_path / "cache") as client:
        client.set("key", "old")
        yield client


@pytest.fixture(params=["memory://", "file://", "simplecache::file://"])
def url(request: pytest.FixtureRequest, tmp_path: Path) -> str:
    (tmp_path / "bucket").mkdir()
    return f"{request.param}{tmp_path}/bucket/results.zip"


def folder_of(url: str) -> dict[str, bytes]:
    fs, folder = fsspec.url_to_fs(url.removeprefix("simplecache::").removesuffix("/results.zip"))
    return {path: fs.cat_file(path) for path in fs.find(folder)}


def test_an_import_gets_the_latest_export(cache: Client, url: str) -> None:
    for value in ("first", "second"):
        cache.set("key", value)
        export_archive(cache, url)
        cache.delete("key")
        assert import_archive(cache, url).imported == 1
        assert cache.get("key") == value
    assert len(folder_of(url)) == 1


@pytest.mark.parametrize("failure", [KeyboardInterrupt, ConnectionResetError])
def test_a_broken_upload_changes_nothing(cache: Client, url: str, failure: type) -> None:
    def break_off(stage: str, fraction: float) -> None:
        if stage == "uploading" and 0.5 < fraction < 1:
            raise failure

    export_archive(cache, url)
    before = folder_of(url)
    with patch.object(remote, "CHUNK_BYTES", 50), pytest.raises((KeyboardInterrupt, ArchiveError)):
        export_archive(cache, url, progress=break_off)
    assert folder_of(url) == before


def test_an_upload_that_loses_bytes_in_silence_is_not_published(cache: Client) -> None:
    with patch.object(MemoryFile, "write"), pytest.raises(ArchiveError, match="incomplete"):
        export_archive(cache, IN_MEMORY)
    assert not folder_of(IN_MEMORY)


def test_an_export_refuses_to_replace_what_it_would_refuse_at_a_path(
    cache: Client, url: str
) -> None:
    export_archive(cache, url)
    with pytest.raises(ArchiveError, match="no values to export"):
        export_archive(cache, url, namespaces=["empty"])
    with pytest.raises(ArchiveError, match="is a folder"):
        export_archive(cache, url.removesuffix("/results.zip"))
    with fsspec.open(url, "wb") as file:
        file.write(b"a data set")
    for call in (export_archive, import_archive):
        with pytest.raises(ArchiveError, match="not a tiercluster archive"):
            call(cache, url)


def test_a_folder_that_fsspec_would_take_for_a_pattern_is_refused(cache: Client) -> None:
    with pytest.raises(ArchiveError, match="choose a folder without"):
        export_archive(cache, "memory://run[1]/results.zip")


def test_what_is_missing_is_named(cache: Client) -> None:
    with pytest.raises(ArchiveError, match="no such file"):
        import_archive(cache, IN_MEMORY)
    with pytest.raises(ArchiveError, match="Protocol not known: s4"):
        import_archive(cache, "s4://bucket/results.zip")
    for module in ("fsspec", "s3fs"):
        with patch.dict(sys.modules, {module: None}), pytest.raises(ArchiveError, match=module):
            export_archive(cache, "s3://bucket/results.zip")
    full_disk = patch("tempfile.TemporaryFile", side_effect=OSError(errno.ENOSPC, "full"))
    with full_disk, pytest.raises(ArchiveError, match="set TMPDIR"):
        export_archive(cache, IN_MEMORY)


@pytest.mark.parametrize(
    "rest", ["me:hush@host/a", "hush:hush/hush#hush@hush@host/a", "host/a?sig=hush&by=hush@hush"]
)
def test_no_secret_of_a_url_is_shown(cache: Client, tmp_path: Path, rest: str) -> None:
    url = f"memory://{rest}"
    for code, *words in [(1, "import"), (0, "export"), (0, "import"), (2, "import", "extra")]:
        result = CliRunner().invoke(cli, [*words, url, f"--local={tmp_path}/cache"])
        assert result.exit_code == code, result.output
        assert "hush" not in result.output
    for error in (ValueError("invalid port hush"), OSError(errno.EIO, "hush")):
        failing = patch.object(MemoryFileSystem, "info", side_effect=error)
        with failing, pytest.raises(ArchiveError) as raised:
            import_archive(cache, url)
        assert "hush" not in "".join(traceback.format_exception(raised.value))


def test_a_url_with_a_trailing_slash_is_refused(cache: Client, url: str) -> None:
    with pytest.raises(ArchiveError, match="is a folder"):
        export_archive(cache, f"{url}/")
    assert not folder_of(url)
