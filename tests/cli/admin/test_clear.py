"""`tiercluster clear` asks before it deletes on a cluster."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from tests.cli.conftest import Run
from tiercluster import Client
from tiercluster.cli.admin import clear


def report(year: int) -> int:
    return year


def test_at_a_terminal_it_asks_before_it_clears_a_function(
    run: Run, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(clear, "sys", SimpleNamespace(stdin=SimpleNamespace(isatty=lambda: True)))
    client.cached(report)(2026)
    words = "clear", "report", "--namespace", client.namespace
    ran = run(*words, stdin=b"n\n")
    assert f"report in {client.namespace} at 127.0.0.1:7701?" in ran.err
    assert len([*client.scan()]) == 1
    assert run(*words, "--yes").err == "entries deleted: 1\n"
