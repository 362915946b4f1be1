"""Output on a terminal of 80 columns: no line is cut and no word is broken."""

from __future__ import annotations

import io
import itertools
from dataclasses import replace

import pytest
from rich.console import Console, RenderableType

from tests.harness.memory_cluster import failed
from tiercluster.cli import rendering
from tiercluster.cli.admin.events import event_blocks
from tiercluster.cli.admin.top import frame

from .staged import StagedCluster

WIDTH = 80


def terminal() -> Console:
    return Console(file=io.StringIO(), width=WIDTH, force_terminal=True, color_system=None)


def shown(*parts: RenderableType) -> list[str]:
    out = terminal()
    for part in parts:
        out.print(part)
    return _lines(out)


def _lines(out: Console) -> list[str]:
    assert isinstance(out.file, io.StringIO)
    return [line.rstrip() for line in out.file.getvalue().splitlines()]


def test_an_event_has_its_time_of_day_and_its_evidence_on_a_line_of_its_own(
    cluster: StagedCluster,
) -> None:
    cluster.commit(failed("n2/cold"))
    event = replace(
        cluster.state.events[-1], evidence=(("left_behind", 0), ("silent_s", 0.503)) * 3
    )
    lines = shown(*event_blocks([event, event]))
    day, happened, why, *evidence = lines[:5]
    assert len(day) == len("2026-12-17")
    assert "n2/cold  UP -> DOWN  by n2" in happened
    assert day not in happened
    assert why.strip() == "15 of 15 operations failed: io_error"
    assert " ".join(evidence).split() == ["left_behind=0", "silent_s=0.503"] * 3
    assert lines.count(day) == 1
    assert max(map(len, lines)) <= WIDTH


def test_a_table_that_is_too_wide_is_printed_as_records(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    out = terminal()
    monkeypatch.setattr(rendering, "console", lambda: out)
    columns = [f"#measurement {number}" for number in range(9)]
    rendering.print_table(columns, [[f"{number}.00 s" for number in range(9)]])
    assert _lines(out)[7].split() == ["measurement", "7", "7.00", "s"]


def test_a_frame_of_top_fits_the_terminal(cluster: StagedCluster) -> None:
    said = {m.id: cluster.status_dict(m.id) for m in cluster.map.members}
    for node in said.values():
        node["tiers"][0] |= {"entries": 1_234_567, "bytes": 900 << 20, "capacity_bytes": 999 << 20}
    cluster.said = said
    lines = shown(frame(cluster.view(), {"n1/hot": 123_456.0}))
    heads, first = next((a, b) for a, b in itertools.pairwise(lines) if "REF" in a)
    assert heads.endswith("HIT RATIO  LOOKUPS/S")
    assert first.split()[0] == "n1/hot"
    assert first.endswith("123456")


def test_a_name_that_the_output_cannot_encode_is_escaped(monkeypatch: pytest.MonkeyPatch) -> None:
    written = io.BytesIO()
    monkeypatch.setattr("sys.stdout", io.TextIOWrapper(written, "latin-1"))
    rendering.print_table(["namespace"], [["日"], ["é"]])
    assert written.getvalue().split() == [b"NAMESPACE", b"\\u65e5", b"\xe9"]


def test_a_long_table_looks_like_a_short_one_without_being_fitted(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    headings = "name", "#size", "note"
    rows = [("漢字漢", 1, ""), ("b", 123456, "two words")]
    rendering.print_table(headings, rows)
    fitted = capsys.readouterr().out
    monkeypatch.setattr(rendering, "MAX_FITTED_ROWS", 1)
    monkeypatch.delattr(rendering, "table")
    rendering.print_table(headings, rows)
    assert capsys.readouterr().out == fitted
