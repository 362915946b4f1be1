"""What archives and listings reveal to somebody who looks at them."""

from __future__ import annotations

import os
import stat
from collections.abc import Iterator
from pathlib import Path

import pytest

from tiercluster import Client, export_archive, local


@pytest.fixture
def cache(tmp_path: Path) -> Iterator[Client]:
    with local(tmp_path / "cache") as client:
        yield client


@pytest.mark.parametrize("scheme", ["", "file://"])
def test_only_its_owner_can_read_an_archive(cache: Client, tmp_path: Path, scheme: str) -> None:
    cache.set("salary", 90_000)
    file = tmp_path / "results.zip"
    umask = os.umask(0)
    try:
        for _ in ("new", "replacing one that all could read"):
            export_archive(cache, f"{scheme}{file}")
            assert stat.S_IMODE(file.stat().st_mode) == 0o600
            file.chmod(0o644)
    finally:
        os.umask(umask)


@pytest.mark.parametrize(
    ("argument", "shown"),
    [
        (("alice", "tr0ub4dor&3"), "(<str>, <str>)"),
        ([2026, "tr0ub4dor&3", None], "[2026, <str>, None]"),
        ([("alice", "tr0ub4dor&3")], "[<tuple>]"),
        ({"alice": "tr0ub4dor&3"}, "<dict of 1>"),
        ("warehouse", "'warehouse'"),
    ],
)
def test_a_listing_shows_no_text_that_is_inside_an_argument(
    cache: Client, argument: object, shown: str
) -> None:
    row_count = cache.cached(lambda login: 42)
    row_count(argument)
    assert [result.arguments for result in row_count.results()] == [f"login={shown}"]
