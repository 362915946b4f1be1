"""A result that names its output files is stored only if all of those can be checked."""

from __future__ import annotations

from pathlib import Path

import pytest

from tiercluster.errors import SerializationError
from tiercluster.memoize.inputs import outputs


def test_too_many_files_are_refused_since_any_may_be_an_output(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(outputs, "MAX_ENTRIES", 2)
    for name in "abc":
        (tmp_path / name).touch()

    with pytest.raises(SerializationError, match="too many to check"):
        outputs.named_outputs([str(tmp_path)], is_written=lambda path: False)
