"""The file that records a directory's formats."""

from __future__ import annotations

from pathlib import Path

import pytest

from tiercluster.common.formats import (
    FORMATS,
    FORMATS_FILE,
    MAX_FILE_BYTES,
    OF_NODES,
    UnreadableFormat,
    check_formats,
    record_formats,
)


@pytest.mark.parametrize("text", ['{"map": 99}', '{"something new": 1}'])
def test_a_higher_version_or_an_unknown_format_is_refused(tmp_path: Path, text: str) -> None:
    (tmp_path / FORMATS_FILE).write_text(text)
    with pytest.raises(UnreadableFormat, match="upgrade tiercluster"):
        record_formats(tmp_path)
    assert (tmp_path / FORMATS_FILE).read_text() == text


def test_a_format_that_was_never_released_is_refused(tmp_path: Path) -> None:
    text = '{"index": 1, "map": 1}'
    (tmp_path / FORMATS_FILE).write_text(text)
    with pytest.raises(UnreadableFormat, match=r"development version.*empty the directory"):
        record_formats(tmp_path)
    assert (tmp_path / FORMATS_FILE).read_text() == text


@pytest.mark.parametrize(
    "data",
    [b'{"blocks": 0}', b"", b"\xff", b"[]", b'{"map": "x"}', b"[" * 2 * MAX_FILE_BYTES],
    ids=lambda data: data[:12],
)
def test_an_older_or_a_damaged_record_is_replaced(tmp_path: Path, data: bytes) -> None:
    (tmp_path / FORMATS_FILE).write_bytes(data)
    record_formats(tmp_path)
    assert check_formats(tmp_path) == {name: FORMATS[name] for name in OF_NODES}


def test_a_current_record_needs_no_room_on_the_disk(tmp_path: Path) -> None:
    record_formats(tmp_path)
    inode = (tmp_path / FORMATS_FILE).stat().st_ino
    record_formats(tmp_path)
    assert (tmp_path / FORMATS_FILE).stat().st_ino == inode
