"""The pytest plugin that selects the tests of a stage, and records their results."""

from __future__ import annotations

import resource
from collections.abc import Generator
from pathlib import Path

import pytest

from . import journal
from .stages import STAGES

CPU_AT_START_S = pytest.StashKey[float]()


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--stage", choices=STAGES)
    parser.addoption("--journal", type=Path)


def pytest_configure(config: pytest.Config) -> None:
    if not hasattr(config, "workerinput"):  # workers send their reports to the main process
        config.pluginmanager.register(JournalWriter(config.option.journal, config.option.stage))


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Do not import the files of other stages: collecting all tests takes 20 s of CPU."""
    if collection_path.is_dir():
        return None
    file = collection_path.relative_to(config.rootpath).as_posix()
    return None if STAGES[config.option.stage].may_have_tests_in(file) else True


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    items[:] = [item for item in items if STAGES[config.option.stage].owns(item.nodeid)]


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_protocol(item: pytest.Item) -> None:
    item.stash[CPU_AT_START_S] = _cpu_s()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(
    item: pytest.Item,
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    report.user_properties.append(("cpu_s", _cpu_s() - item.stash[CPU_AT_START_S]))
    return report


def _cpu_s() -> float:
    usages = map(resource.getrusage, (resource.RUSAGE_SELF, resource.RUSAGE_CHILDREN))
    return sum(usage.ru_utime + usage.ru_stime for usage in usages)


class JournalWriter:
    """Appends each result as soon as it is known."""

    def __init__(self, path: Path, stage: str) -> None:
        self._path = path
        self._stage = stage
        self._results: dict[str, journal.Result] = {}

    def pytest_collectreport(self, report: pytest.CollectReport) -> None:
        """Record a whole file that is skipped, or cannot be imported."""
        if not report.passed:
            journal.append(self._path, self._result_after(report))

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        result = self._result_after(report)
        result.seconds += report.duration
        result.cpu_s = dict(report.user_properties).get("cpu_s", 0.0)
        if report.when not in ("setup", "call"):  # the teardown, or the crash of a worker
            journal.append(self._path, result)

    def _result_after(self, report: pytest.CollectReport | pytest.TestReport) -> journal.Result:
        result = self._results.setdefault(report.nodeid, journal.Result(self._stage, report.nodeid))
        if not report.passed and result.outcome != "failed":
            result.outcome = report.outcome
        if isinstance(report.longrepr, tuple):
            result.skip_reason = report.longrepr[2].removeprefix("Skipped: ")
        return result
