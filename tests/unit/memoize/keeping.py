"""Does in a test's own process what `tiercluster outdated` and `tiercluster keep` do."""

from __future__ import annotations

from typing import Any

from tests.harness.process import WAIT_TIMEOUT_S
from tiercluster import Client
from tiercluster.client.setup import hit_reporter_of, runner_of
from tiercluster.memoize.calls.outdated import Outdated
from tiercluster.memoize.catalog import kept


def run(function: Any, procedure: Any) -> Any:
    return function._runner.run(procedure)  # noqa: SLF001 - as the commands do


def verdicts(function: Any) -> list[Any]:
    calls = function._runner.calls  # noqa: SLF001 - as the commands do
    return list(run(function, calls.find_outdated(counts=True)))


def outdated(function: Any) -> list[Outdated]:
    return [verdict for verdict in verdicts(function) if isinstance(verdict, Outdated)]


def keep(*functions: Any) -> list[Outdated]:
    """Keep the latest change of each function, as the printed command would."""
    accepted = []
    for function in functions:
        latest = [verdict for verdict in outdated(function) if verdict.is_latest]
        for verdict in latest:
            run(function, kept.keep(verdict.catalog, verdict.change))
        accepted += latest
    return accepted


def undo(function: Any, verdict: Outdated) -> None:
    run(function, kept.undo(verdict.catalog, verdict.change.id))


def end_process(cache: Client) -> None:
    """Report the hits so far, as a process does at its exit."""
    runner_of(cache)(hit_reporter_of(cache).flush(WAIT_TIMEOUT_S))
