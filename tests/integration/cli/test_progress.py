"""Long commands show their progress on a terminal, and only there."""

from __future__ import annotations

import pytest

from tiercluster.cli.progress import progress_bar


@pytest.mark.parametrize("is_terminal", [True, False])
def test_counts_and_fractions_are_shown_on_a_terminal(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch, is_terminal: bool
) -> None:
    monkeypatch.setattr("sys.stderr.isatty", lambda: is_terminal)
    monkeypatch.setenv("TERM", "xterm")
    with progress_bar() as bar:
        add = bar.counter("deleting")
        add(1000)
        add(500)
    with progress_bar() as bar:
        bar.show_fraction("exporting", 0.25)
    out, err = capsys.readouterr()
    assert out == ""
    assert {bool(err), "deleting: 1,500 entries" in err, "25%" in err} == {is_terminal}
