"""The ways to name a local cache that `test_contract.py` does not cover."""

from __future__ import annotations

import asyncio
import os
import pickle
from pathlib import Path

import pytest

from tiercluster import local


def keys_in(directory: Path, namespace: str) -> list[str]:
    with local(directory, namespace=namespace) as cache:
        return list(cache.scan())


def noise() -> bytes:
    return os.urandom(8)


def test_django_takes_it_as_its_location(tmp_path: Path) -> None:
    adapter = pytest.importorskip("tiercluster.contrib.django")
    directory = tmp_path / "a;b"
    adapter.TierclusterCache(directory, {"OPTIONS": {"size": "64MiB"}}).set("k", "v")
    assert asyncio.run(adapter.TierclusterCache(str(directory), {}).aget("k")) == "v"
    assert keys_in(directory, "django") == [":1:k"]


@pytest.mark.slow
def test_joblib_takes_it_and_passes_it_to_workers(tmp_path: Path) -> None:
    memory = pytest.importorskip("tiercluster.contrib.joblib").TierclusterMemory(
        tmp_path, verbose=0
    )
    assert memory.cache(noise)() == pickle.loads(pickle.dumps(memory)).cache(noise)()
    assert keys_in(tmp_path, "joblib")


@pytest.mark.slow
def test_fsspec_takes_it(tmp_path: Path) -> None:
    adapter = pytest.importorskip("tiercluster.contrib.fsspec")
    (tmp_path / "file").write_bytes(b"content")
    os.utime(tmp_path / "file", (1e9, 1e9))  # one that has just changed is not cached
    files = adapter.TierclusterFileSystem(target_protocol="file", nodes=tmp_path)
    assert files.cat_file(str(tmp_path / "file")) == b"content"
    assert keys_in(tmp_path, "fsspec")


@pytest.mark.slow
def test_langchain_takes_it(tmp_path: Path) -> None:
    answer = [pytest.importorskip("langchain_core.outputs").Generation(text="4")]
    cache = pytest.importorskip("tiercluster.contrib.langchain").TierclusterCache(tmp_path)
    cache.update("2 + 2", "model", answer)
    assert cache.lookup("2 + 2", "model") == answer
    assert keys_in(tmp_path, "langchain")
