"""The picture of a failover, checked by its structure; and the counts that it is drawn from."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path
from xml.etree import ElementTree

import pytest

from tests.cli.conftest import Run
from tests.cli.staged import StagedCluster, session
from tests.harness.cluster import wait_until
from tests.harness.memory_cluster import failed
from tests.harness.process import environment
from tiercluster.cli.lab import measuring
from tiercluster.cli.lab.measuring import MAX_SLOTS, SLOT_S, MapWatcher, Timeline
from tiercluster.cli.lab.picture.drawing import IN_THE_DARK, INK, MAX_BANDS, PAPER, draw, flag_rows
from tiercluster.cli.lab.picture.saving import save
from tiercluster.cli.lab.picture.scene import Mark, Scene

SVG = "{http://www.w3.org/2000/svg}"


def played(*, failures: int = 0) -> Timeline:
    reads = Timeline(100.0)
    for number in range(1000):
        reads.record(100 + number / 100, 0.001 * (1 + number % 7))
    for _ in range(failures):
        reads.fail(104.0)
    return reads


def scene(**changes: object) -> Scene:
    settings: dict[str, object] = {
        "title": "n2/cold <fails> & comes back",
        "summary": "all is well",
        "reads": played(),
        "ended": 110.0,
        "tiers": {
            "n1/cold": [(99.0, "UP")],
            "n2/cold": [(99.0, "UP"), (104.1, "DOWN"), (106.0, "RECOVERING"), (107.0, "UP")],
        },
        "marks": [Mark(104.0, "first error"), Mark(104.1, "committed"), Mark(107.0, "in service")],
    }
    return Scene(**(settings | changes))  # type: ignore[arg-type]


def texts(drawn: str) -> list[str]:
    return [element.text or "" for element in ElementTree.fromstring(drawn).iter(f"{SVG}text")]


def test_a_picture_shows_reads_errors_latency_states_and_moments() -> None:
    drawn = draw([scene(reads=played(failures=3))])
    assert {"reads per second", "failed reads per second (3 in total)", "read latency"} < set(
        texts(drawn)
    )
    assert {"first error", "committed +100 ms", "in service +3 s"} < set(texts(drawn))
    assert {"median", "p99", "n2/cold", "UP", "DOWN", "RECOVERING"} < set(texts(drawn))
    assert not {"n1/cold", "DRAINED"} & set(texts(drawn))
    assert "tiers that were not always UP: 1 of 2" in texts(drawn)


def test_a_picture_is_self_contained_and_has_dark_colours() -> None:
    drawn = draw([scene(), scene()])
    assert not re.search(r"""(href="|url\()[^#]""", drawn)
    assert "prefers-color-scheme:dark" in drawn
    used = set(re.findall(r'style="[^"]*?fill: (#\w+)', drawn))
    assert {PAPER, INK} < used <= set(IN_THE_DARK)
    assert texts(drawn).count("n2/cold <fails> & comes back") == 2


@pytest.mark.slow
def test_nothing_is_drawn_outside_the_picture() -> None:
    root = ElementTree.fromstring(draw([scene(), scene(marks=(), tiers={})]))
    _, _, width, height = map(float, root.get("viewBox", "").split())
    placed = [e for e in root.iter(f"{SVG}text") if e.get("x")]
    assert len(placed) > 30
    assert all(0 < float(e.attrib["x"]) < width for e in placed)
    assert all(0 < float(e.attrib["y"]) < height for e in placed)


@pytest.mark.slow
def test_tiers_beyond_the_limit_are_only_counted() -> None:
    tiers = {f"n{n}/cold": [(99.0, "DOWN")] for n in range(MAX_BANDS + 1)}
    found = texts(draw([scene(tiers=tiers)]))
    assert len(set(found) & set(tiers)) == MAX_BANDS
    assert any(f"{MAX_BANDS + 1} of {MAX_BANDS + 1} (the first" in text for text in found)


def test_a_run_without_a_single_read_is_drawn_too() -> None:
    assert "failed reads: none" in texts(draw([scene(reads=Timeline(100.0), ended=100.0)]))


def test_no_flag_covers_an_earlier_one() -> None:
    marks = [Mark(at, "x" * 10) for at in (0, 1, 2, 100, 101, 300)]
    assert flag_rows(marks, letter_s=6.4) == [0, 1, 2, 0, 1, 0]


def test_a_long_run_takes_no_more_space_and_loses_no_read() -> None:
    reads, other = Timeline(0.0), Timeline(0.0)
    for number in range(20_000):
        reads.record(number * SLOT_S, 0.001)
    other.record(5.0, 0.002)
    other.fail(6.0)
    assert len(reads.slots) <= MAX_SLOTS
    reads.merge(other)
    other.merge(reads)
    assert (reads.took.count, reads.failed) == (20_001, 1)
    assert (other.took.count, other.slot_s) == (20_002, reads.slot_s)


def test_the_states_of_tiers_are_those_of_the_maps_seen() -> None:
    cluster = StagedCluster()
    watcher = MapWatcher(session(cluster), cluster.map)
    cluster.commit(failed("n2/cold"))
    watcher.start()
    try:
        wait_until(lambda: len(watcher.seen_maps) == 2, "the newer map was seen")
    finally:
        watcher.stop()
        watcher.join()
    assert [state for _, state in watcher.states["n2/cold"]] == ["UP", "DOWN"]
    assert [state for _, state in watcher.states["n1/hot"]] == ["UP"]


def test_of_too_many_maps_the_first_and_the_newest_are_kept(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(measuring, "MAX_SEEN_MAPS", 2)
    cluster = StagedCluster()
    watcher, first = MapWatcher(session(cluster), cluster.map), cluster.map.version
    cluster.later = [failed(ref) for ref in ("n1/cold", "n2/cold", "n1/warm", "n2/warm")]
    cluster.on_watch = lambda: None if cluster.later else watcher.stop()
    watcher.run()
    assert [seen.map.version - first for seen in watcher.seen_maps] == [0, 3, 4]


@pytest.mark.slow
def test_bench_draws_what_it_measured(run: Run, tmp_path: Path) -> None:
    file = tmp_path / "bench.svg"
    ran = run("bench", "--requests", "50", "--picture", str(file), "--json")
    assert ran.json["operations"] >= 50
    assert str(file) in ran.err
    assert "reads per second" in texts(file.read_text())


@pytest.mark.parametrize("command", [("bench",), ("demo",)])
def test_a_picture_that_cannot_be_written_is_refused_at_once(
    run: Run, tmp_path: Path, command: tuple[str, ...]
) -> None:
    ran = run(*command, "--picture", str(tmp_path / "nowhere" / "it.svg"))
    assert ran.code == 2
    assert "nowhere" in ran.err


@pytest.fixture
def _no_matplotlib(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "matplotlib", None)
    monkeypatch.delitem(sys.modules, "tiercluster.cli.lab.picture.drawing")


@pytest.mark.usefixtures("_no_matplotlib")
@pytest.mark.parametrize("command", [("bench",), ("demo",)])
def test_a_picture_without_matplotlib_is_refused_at_once(
    run: Run, tmp_path: Path, command: tuple[str, ...]
) -> None:
    ran = run(*command, "--picture", str(tmp_path / "it.svg"))
    assert ran.code == 2
    assert "pip install 'tiercluster[picture]'" in ran.err


@pytest.mark.usefixtures("_no_matplotlib")
def test_the_demo_without_matplotlib_only_says_how_to_get_its_picture(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert not save(tmp_path / "it.svg", [scene()])
    assert "pip install 'tiercluster[picture]'" in capsys.readouterr().err
    assert not list(tmp_path.iterdir())


@pytest.mark.slow
def test_a_picture_is_drawn_whichever_backend_the_environment_names(tmp_path: Path) -> None:
    script = (
        "from pathlib import Path\n"
        "from tiercluster.cli.lab.measuring import Timeline\n"
        "from tiercluster.cli.lab.picture.saving import Scene, save\n"
        f"save(Path({str(tmp_path / 'it.svg')!r}), [Scene('', '', Timeline(0.0), 1.0)])"
    )
    as_in_jupyter = environment(MPLBACKEND="module://matplotlib_inline.backend_inline")
    subprocess.run([sys.executable, "-c", script], env=as_in_jupyter, check=True, timeout=60)
    assert ElementTree.parse(tmp_path / "it.svg").getroot().tag == f"{SVG}svg"
