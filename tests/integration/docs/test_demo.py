"""The demo, run as a newcomer would; it leaves nothing behind."""

from __future__ import annotations

import json
import time
from pathlib import Path
from typing import Any

import pytest

from tests.harness.process import python_output


def demo(tmp_path: Path, *flags: str) -> tuple[dict[str, Any], float]:
    began = time.monotonic()
    env = {"TMPDIR": str(tmp_path), "TIERCLUSTER_CREDENTIALS": "of-another-cluster"}
    out = python_output("-m", "tiercluster", "demo", "--json", *flags, **env)
    return json.loads(out), time.monotonic() - began


@pytest.mark.slow
@pytest.mark.alone
@pytest.mark.parametrize("flags", [(), ("--inject",)])
def test_a_tier_fails_over_and_comes_back_without_a_failed_or_stale_read(
    tmp_path: Path, flags: tuple[str, ...]
) -> None:
    document, seconds = demo(tmp_path, *flags)
    assert document["ok"] is True
    assert document["failed_reads"] == document["stale_reads"] == 0
    assert isinstance(costly := document["costly_results"], dict)
    assert costly["kept_during"] == costly["kept_after"] == costly["stored"] > 0
    assert isinstance(document["seconds"], dict)
    assert None not in document["seconds"].values()
    assert document["phases"]["before"]["hit_ratio"] > 0.99, "the cache was still warming up"
    assert [event["to"] for event in document["events"]] == ["DOWN", "RECOVERING", "UP"]
    assert seconds < 60
    assert list(tmp_path.iterdir()) == []
