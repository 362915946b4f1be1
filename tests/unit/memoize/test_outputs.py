"""A result that names its output files is stored only if all of those can be checked."""

from __future__ import annotations

from pathlib import Path

import pytest

from tiercluster.errors import SerializationError
from tiercluster.memoize.inputs import outputs


def test_too_many_files_are_refused_only_if_some_are_outputs(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(outputs, "MAX_ENTRIES", 2)
    for name in "abc":
        (tmp_path / name).touch()

    assert outputs.named_outputs([str(tmp_path)], is_written=lambda path: False) == []
    with pytest.raises(SerializationError, match="too many other paths"):
        outputs.named_outputs([str(tmp_path)], is_written=lambda path: True)
