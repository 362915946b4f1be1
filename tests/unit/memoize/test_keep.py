"""A kept change makes earlier results hits again, and nothing else does."""

from __future__ import annotations

import logging
from pathlib import Path
from random import Random
from typing import Any

import pytest

from tests.harness.memory_node import Going, Memory
from tests.harness.projects import Project
from tests.harness.seeds import seeds
from tiercluster import Client, cached_refresh, export_archive, import_archive, local
from tiercluster.client.setup import runner_of
from tiercluster.errors import Refused, UnknownRef
from tiercluster.memoize.calls import announcements, history
from tiercluster.memoize.calls.batches import BatchedCalls
from tiercluster.memoize.calls.cached_calls import Batching, CachedCalls, Caching
from tiercluster.memoize.catalog import kept
from tiercluster.memoize.catalog.entry_keys import HISTORY, KEPT_CHANGES
from tiercluster.memoize.keeping import wording
from tiercluster.operations.operations import DeleteOp, Operation

from .keeping import end_process, keep, outdated, review, review_calls, start_process, undo

Log = pytest.LogCaptureFixture
Patch = pytest.MonkeyPatch
pytestmark = pytest.mark.usefixtures("one_checkout")

# Each result says which revision has computed it.
APP = """
    import random
    from dataclasses import dataclass
    from pathlib import Path
    from caches import RUNS, cache

    def helper():
        return $revision

    @cache.cached($options)
    def f(x):
        return x, helper()

    @cache.batched
    def many(xs):
        return [(x, helper()) for x in xs]

    @cache.cached
    def caller(x):
        return f(x)

    @cache.cached
    def draw():
        return random.random(), helper()

    @dataclass
    class Document:
        text: str

        def revision(self):
            return $revision

        @cache.cached
        def method(self):
            return self.revision()

    @cache.batched
    def of_documents(documents):
        return [document.revision() for document in documents]
"""
WITH_LIBRARY = """
    from pathlib import Path
    import scoring
    from caches import cache

    @cache.cached
    def f(x):
        return x, $revision, scoring.score(), Path(__file__).with_name("data.txt").read_text()

    @cache.batched
    def many(xs):
        data = Path(__file__).with_name("data.txt").read_text()
        return [(x, $revision, scoring.score(), data) for x in xs]
"""


def at(project: Project, revision: int, options: str = "") -> Any:
    return start_process(project, APP, revision=revision, options=options)


def with_library(project: Project, revision: int, library: int, data: str = "a") -> Any:
    files = {
        "scoring.py": f"def score(): return {library}",
        f"scoring-{library}.dist-info/RECORD": "scoring.py,,\n",
        "data.txt": data,
    }
    return start_process(project, WITH_LIBRARY, files, revision=revision)


def delete_entry(cache: Client, function: Any, name: str) -> None:
    key = function._runner.calls.catalog.keys.entry(name)  # noqa: SLF001 - to lose the entry
    runner_of(cache)(one_step(DeleteOp([key])))


def one_step(operation: Operation) -> Any:
    yield operation


# --- what is kept ---------------------------------------------------------------------------------

CALLS = {
    "a function": ("f", lambda app: app.f(0)[1]),
    "a batch": ("many", lambda app: app.many([0, 1])[1][1]),
    "a caller": ("caller", lambda app: app.caller(0)[1]),
    "a method": ("Document.method", lambda app: app.Document("a").method()),
    "the class of items": ("of_documents", lambda app: app.of_documents([app.Document("a")])[0]),
    "a seed": ("draw", lambda app: [(app.random.seed(n), app.draw()) for n in (1, 2)][1][1][1]),
}


@pytest.mark.parametrize(("name", "call"), CALLS.values(), ids=CALLS)
def test_results_are_hits_across_kept_changes_but_not_a_later_edit(
    project: Project, name: str, call: Any
) -> None:
    assert call(at(project, 1)) == 1
    for revision in (2, 3):
        app = at(project, revision)
        assert len(keep(eval(name, vars(app)))) == 1  # noqa: S307
        assert call(at(project, revision)) == 1
    assert call(at(project, 4)) == 4


EDITS = {
    "a renamed parameter": ("def f(x): return x, 'old'", "def f(y): return y, 'new'"),
    "a new default": ("def f(x, tries=3): return x, 'old'", "def f(x, tries=5): return x, 'new'"),
    "an added option": ("def f(x): return x, 'old'", "def f(x, loud=False): return x, 'new'"),
    "a removed option": ("def f(x, loud=False): return x, 'old'", "def f(x): return x, 'new'"),
    "a renamed table": ("def f(x): return A[x], 'old'", "def f(x): return B[x], 'new'"),
    "an import in a branch": (
        "def f(x):\n  if x:\n    import extra\n  return extra.N, 'old'",
        "def f(x):\n  if x:\n    import extra\n  return extra.N, 'new'",
    ),
}
DEFINING = """
    from caches import cache

    A = B = {1: 1}

    @cache.cached
    $definition
"""


@pytest.mark.parametrize(("before", "after"), EDITS.values(), ids=EDITS)
def test_an_edit_of_names_or_defaults_can_be_kept(
    project: Project, before: str, after: str
) -> None:
    others = {"extra.py": "N = 1"}
    start_process(project, DEFINING, others, definition=before).f(1)
    keep(start_process(project, DEFINING, others, definition=after).f)
    assert start_process(project, DEFINING, others, definition=after).f(1) == (1, "old")


def test_kept_rows_that_depend_on_their_batch_are_used_only_with_it(project: Project) -> None:
    program = """
        from caches import cache

        @cache.batched
        def pad(sizes):
            return [[$revision] * size + [0] * (max(sizes) - size) for size in sizes if len(sizes)]
    """
    start_process(project, program, revision=1).pad([1, 2])
    app = start_process(project, program, revision=2)
    keep(app.pad)
    assert (app.pad([1, 2]), app.pad([1])) == ([[1, 0], [1, 1]], [[2]])


@pytest.mark.slow
def test_a_function_with_a_pool_is_kept_across_an_edit_of_its_file(project: Project) -> None:
    program = """
        from concurrent.futures import ProcessPoolExecutor
        from multiprocessing import get_context
        from caches import cache
        import jobs

        @cache.cached
        def f():
            with ProcessPoolExecutor(1, get_context("spawn")) as pool:
                return pool.submit(jobs.work).result()
    """
    others = {"jobs.py": "def work(): return $revision"}
    assert start_process(project, program, others, revision=1).f() == 1
    keep(start_process(project, program, others, revision=2).f)
    assert start_process(project, program, others, revision=2).f() == 1


def test_an_argument_that_equals_a_new_default_stays_tracked(project: Project) -> None:
    assert (
        start_process(project, DEFINING, definition="def f(mode='a'): return mode").f(mode="a")
        == "a"
    )
    app = start_process(project, DEFINING, definition="def f(mode='b'): return mode")
    keep(app.f)
    assert app.f(mode="b") == "b"


SET_AT_RUN_TIME = "the program sets app.CONFIG when it runs, which an import does not show"
SETTINGS = """
    from caches import cache
    from config import $name

    class Model:
        @cache.cached
        def method(self):
            return self.rate(), $revision

        def rate(self):
            return $name["rate"]

    @cache.cached
    def f():
        return $name["rate"], $revision
"""


@pytest.mark.parametrize("name", ["f", "Model().method"])
def test_a_value_that_is_set_at_run_time_is_no_part_of_a_change(
    project: Project, name: str
) -> None:
    def load(revision: int, default: int = 1, rate: int | None = None) -> Any:
        others = {"config.py": f"DEFAULT = {default}\nCONFIG = {{'rate': DEFAULT}}"}
        app = start_process(project, SETTINGS, others, name="CONFIG", revision=revision)
        if rate is not None:
            app.CONFIG["rate"] = rate
        return eval(name, vars(app))  # noqa: S307

    assert [load(1, rate=rate)() for rate in (10, 20)] == [(10, 1), (20, 1)]
    report = review(load(1))
    assert (report.verdicts, list(report.doubts)) == ([], [SET_AT_RUN_TIME])
    assert load(1).explain().keep_command is None

    assert len(keep(load(2))) == 2
    assert [load(2, rate=rate)() for rate in (10, 20, None)] == [(10, 1), (20, 1), (1, 2)]

    assert load(2, rate=30)() == (30, 2)


def test_an_edit_of_a_constant_in_another_module_can_be_kept(project: Project) -> None:
    def load(default: int) -> Any:
        others = {"config.py": f"DEFAULT = {default}\nCONFIG = {{'rate': DEFAULT}}"}
        return start_process(project, SETTINGS, others, name="CONFIG", revision=1).f

    load(1)()
    keep(load(2))
    assert load(2)() == (1, 1)


def defined_in_notebook(body: str) -> Any:
    cell = f"def f(x): return {body}"
    namespace = {"__name__": "__main__", "_ih": [cell]}
    exec(cell, namespace)  # noqa: S102
    return namespace["f"]


def test_calls_that_miss_together_all_find_their_kept_results() -> None:
    def calls_at(memory: Memory, revision: int) -> CachedCalls:
        return CachedCalls(memory.api, defined_in_notebook(str(revision)), Caching())

    memory = Memory()
    for x in range(2):
        memory.run(calls_at(memory, 1).call((x,), {}))
    (verdict,) = memory.run(review_calls(calls_at(memory, 2))).verdicts
    memory.run(kept.keep(verdict.subject.catalog, verdict.change))

    calls = calls_at(memory, 2)
    slower = Going(memory, calls.call((0,), {}))
    slower.step()
    assert memory.run(calls.call((1,), {})) == 1
    while not slower.is_done:
        slower.step()
    assert memory.api.lookups.hits == 2


def test_a_pickle_of_an_upgraded_library_cannot_be_kept(project: Project, tmp_path: Path) -> None:
    def load(version: int, cache: Client) -> Any:
        files = {
            "scoring.py": "class Model: pass",
            f"scoring-{version}.dist-info/RECORD": "scoring.py,,\n",
        }
        app = start_process(project, "import scoring\ndef fit(): return scoring.Model()", files)
        return cache.cached(app.fit)

    with local(tmp_path / "cache") as cache:
        load(1, cache)()
        (verdict,) = outdated(load(2, cache))
    assert "hold objects of scoring" in verdict.refusals[0]


def test_every_change_in_a_chain_is_named(project: Project, cache: Client) -> None:
    at(project, 1).f(0)
    names = []
    for revision in (2, 3):
        app = at(project, revision)
        names += [f"app.f:{verdict.change.id}" for verdict in keep(app.f)]
        app.f(0)
        end_process(cache)
    assert app.f.explain(0).detail.endswith(", ".join(names))
    assert [stats.kept_across for stats in cache.functions()] == [tuple(names)]


def test_new_results_belong_to_the_new_code_and_come_first(project: Project) -> None:
    at(project, 1).f(1)
    at(project, 1).f(2)
    app = at(project, 2)
    assert app.f(2) == (2, 2)
    keep(app.f, since="last-run")

    app = at(project, 2)
    assert [app.f(1), app.f(2), app.f(3)] == [(1, 1), (2, 2), (3, 2)]
    assert at(project, 1).f(3) == (3, 1)


def test_an_upgrade_is_kept_only_for_those_versions_and_files(project: Project) -> None:
    with_library(project, 1, library=1).f(0)
    (verdict,) = keep(with_library(project, 1, library=2).f)
    assert wording.describe_upgrades(verdict) == ["library scoring (from 1 to 2)"]

    app = with_library(project, 1, library=2)
    assert f"kept across the change app.f:{verdict.change.id}" in app.f.explain(0).detail
    assert app.f(0) == (0, 1, 1, "a")
    assert with_library(project, 1, library=2, data="b").f(0) == (0, 1, 2, "b")
    assert with_library(project, 1, library=3).f(0) == (0, 1, 3, "a")


def test_an_edit_that_was_kept_with_an_upgrade_needs_that_upgrade(project: Project) -> None:
    with_library(project, 1, library=1).f(0)
    keep(with_library(project, 2, library=2).f)
    assert with_library(project, 2, library=2).f(0) == (0, 1, 1, "a")
    assert with_library(project, 2, library=1).f(0) == (0, 2, 1, "a")


def test_results_cannot_be_kept_across_new_tags(project: Project) -> None:
    at(project, 1).caller(0)
    app = at(project, 1, options="tags=['prices']")
    for function in (app.f, app.caller):
        (verdict,) = outdated(function)
        assert "lack the new tags" in verdict.refusals[0]


def test_a_result_without_a_history_can_be_kept_once_it_has_hit(
    project: Project, cache: Client
) -> None:
    app = at(project, 1)
    app.f(0)
    delete_entry(cache, app.f, HISTORY)
    (doubt,) = review(at(project, 2).f).doubts
    assert "not on record" in doubt

    at(project, 1).f(0)
    end_process(cache)
    keep(at(project, 2).f)
    assert at(project, 2).f(0) == (0, 1)


# --- what still wins ------------------------------------------------------------------------------


def test_explain_names_the_tag_that_has_invalidated_a_kept_result(
    project: Project, cache: Client
) -> None:
    at(project, 1, options="tags=['prices']").f(0)
    app = at(project, 2, options="tags=['prices']")
    keep(app.f)
    cache.invalidate_tag("prices")
    assert app.f.explain(0).reason == "invalidated"


def test_explain_says_that_a_kept_result_has_expired(project: Project, cache: Client) -> None:
    app = at(project, 1, options="ttl=1000")
    app.f(0)
    old_key = app.f.key_for(0)
    app = at(project, 2, options="ttl=500")
    keep(app.f)
    assert cache.touch(old_key, 400)  # as if it were 600 s old
    assert app.f.explain(0).reason == "expired"


@pytest.fixture
def kept_app(project: Project) -> Any:
    """The second revision, for which the results of the first are kept."""
    app = at(project, 1)
    app.f(0)
    app.many([0])
    app = at(project, 2)
    app.accepted = keep(app.f, app.many)
    assert [app.f(0), *app.many([0])] == [(0, 1), (0, 1)]
    return app


def test_an_invalidation_reaches_a_kept_result(kept_app: Any) -> None:
    assert kept_app.f.invalidate(0)
    assert kept_app.many.invalidate([0])
    assert [kept_app.f(0), *kept_app.many([0])] == [(0, 2), (0, 2)]


def test_a_kept_result_does_not_return_after_a_refresh(kept_app: Any, cache: Client) -> None:
    with cached_refresh():
        kept_app.f(0)
        kept_app.many([0])
    cache.delete_many([kept_app.f.key_for(0), kept_app.many.key_for([0])])
    assert [kept_app.f(0), *kept_app.many([0])] == [(0, 2), (0, 2)]


def test_a_running_process_learns_of_an_undo(kept_app: Any, monkeypatch: Patch) -> None:
    undo(kept_app.f, kept_app.accepted[0])
    later = history.monotonic() + history.RECHECK_S
    monkeypatch.setattr(history, "monotonic", lambda: later)
    assert kept_app.f(0) == (0, 2)


def test_a_change_that_was_never_kept_cannot_be_undone(project: Project) -> None:
    at(project, 1).f(0)
    app = at(project, 2)
    with pytest.raises(UnknownRef):
        undo(app.f, *outdated(app.f))


def test_an_undo_reaches_the_callers_that_have_used_a_kept_result(
    kept_app: Any, project: Project
) -> None:
    assert kept_app.caller(0) == (0, 1)
    undo(kept_app.f, kept_app.accepted[0])
    assert kept_app.caller(0) == (0, 2)


def test_a_lost_list_of_kept_changes_costs_only_a_miss(
    kept_app: Any, project: Project, cache: Client
) -> None:
    delete_entry(cache, kept_app.f, KEPT_CHANGES)
    assert at(project, 2).f(0) == (0, 2)


def test_a_kept_result_past_its_ttl_is_renewed(project: Project, cache: Client) -> None:
    options = "ttl=100, stale=100"
    app = at(project, 1, options)
    app.f(0)
    old_key = app.f.key_for(0)
    app = at(project, 2, options)
    keep(app.f)
    assert app.f(0) == (0, 1)

    assert cache.touch(old_key, 50)
    assert [app.f(0), at(project, 2, options).f(0)] == [(0, 2), (0, 2)]


def test_one_change_too_many_is_refused(project: Project, monkeypatch: Patch) -> None:
    monkeypatch.setattr(kept, "MAX_KEPT_CHANGES", 1)
    at(project, 1).f(0)
    keep(at(project, 2).f)
    with pytest.raises(Refused, match="at most 1 kept"):
        keep(at(project, 3).f)
    assert at(project, 2).f(0) == (0, 1)


# --- listings, pruning and archives ---------------------------------------------------------------


def test_explanations_and_listings_name_the_kept_change(kept_app: Any, cache: Client) -> None:
    name = f"app.f:{kept_app.accepted[0].change.id}"
    assert f"kept across the change {name}" in repr(kept_app.f.explain(0))
    assert "kept across the change app.many:" in repr(kept_app.many.explain([0]))

    kept_app.f(1)
    results = [(each.is_current, each.kept_across) for each in kept_app.f.results()]
    assert results == [(True, ()), (True, (name,))]
    (stats,) = [each for each in cache.functions() if each.name == "app.f"]
    assert (stats.kept_across, stats.earlier_bytes) == ((name,), 0)
    assert name in repr(cache.functions())


def test_pruning_spares_kept_results_until_their_code_is_replaced(
    kept_app: Any, project: Project
) -> None:
    assert kept_app.f.prune() == 0
    assert at(project, 3).f.prune() == 1


def test_an_archive_adds_its_kept_changes_to_those_of_the_cache(
    kept_app: Any, project: Project, cache: Client, tmp_path: Path
) -> None:
    export_archive(cache, tmp_path / "archive")
    delete_entry(cache, kept_app.f, KEPT_CHANGES)
    kept_app.f.clear()
    at(project, 5).f(5)
    keep(at(project, 6).f)

    import_archive(cache, tmp_path / "archive")
    assert [at(project, 2).f(0), at(project, 6).f(5)] == [(0, 1), (5, 5)]


def test_an_archive_brings_back_neither_an_undone_change_nor_what_was_built_on_it(
    kept_app: Any, project: Project, cache: Client, tmp_path: Path
) -> None:
    assert kept_app.caller(0) == (0, 1)
    export_archive(cache, tmp_path / "archive")
    undo(kept_app.f, kept_app.accepted[0])

    imported = import_archive(cache, tmp_path / "archive")
    assert kept_app.accepted[0].name in imported.reasons[0]
    app = at(project, 2)
    assert [app.caller(0), app.f(0), *app.many([0])] == [(0, 2), (0, 2), (0, 1)]


def test_an_undo_travels_in_an_archive(kept_app: Any, cache: Client, tmp_path: Path) -> None:
    export_archive(cache, tmp_path / "before")
    undo(kept_app.f, kept_app.accepted[0])
    export_archive(cache, tmp_path / "after")

    with local(tmp_path / "other") as other:
        for name in ("after", "before"):
            import_archive(other, tmp_path / name, into="")
        kept_changes = [name for stats in other.functions() for name in stats.kept_across]
    assert kept_changes == [kept_app.accepted[1].name]


# --- what is outdated -----------------------------------------------------------------------------


def test_only_calls_that_have_not_run_again_are_outdated(project: Project) -> None:
    at(project, 1).many(list(range(100)))
    report = review(at(project, 1).many)
    assert (report.verdicts, report.doubts, len(report.examined)) == ([], {}, 100)

    at(project, 2).many(list(range(30)))
    (verdict,) = review(at(project, 2).many, since="last-run").verdicts
    assert [each.heading for each in verdict.differences] == ["helper in app.py"]
    assert (verdict.tally.loss.results, verdict.tally.loss.cost_s > 0) == (70, True)

    app = at(project, 2)
    app.many(list(range(100)))
    assert not review(app.many, since="last-run").verdicts


def test_results_from_before_the_last_run_are_not_offered(project: Project) -> None:
    at(project, 1).many([1, 2, 3])
    at(project, 2).many([1])
    assert [each.tally.loss.results for each in keep(at(project, 3).many)] == [1]

    app = at(project, 3)
    assert not outdated(app.many)
    assert app.many([1, 2]) == [(1, 2), (2, 3)]


def test_a_change_that_has_been_run_is_not_reported(project: Project) -> None:
    at(project, 1).f(1)
    at(project, 2).f(2)
    report = review(at(project, 2).f)
    assert not report.verdicts
    assert [each.old.base.since for each in report.elsewhere] == ["last-run"]


def test_a_lambda_in_the_arguments_cannot_be_judged(project: Project) -> None:
    definition = "def f(step): return step()\ndef job(): return f(lambda: 1)"
    start_process(project, DEFINING, definition=definition).job()
    (doubt,) = review(start_process(project, DEFINING, definition=definition).f).doubts
    assert "<lambda>" in doubt


# --- the warning ----------------------------------------------------------------------------------


@pytest.fixture
def all_is_costly(monkeypatch: Patch) -> None:
    monkeypatch.setattr(announcements, "COSTLY_CHANGE_S", 1e-9)


@pytest.mark.usefixtures("all_is_costly")
def test_a_costly_change_is_announced_once_and_before_the_run(
    project: Project, caplog: Log
) -> None:
    definition = "def f(x): logging.error('running'); return $revision\nimport logging"
    for x in range(3):
        start_process(project, DEFINING, definition=definition, revision=1).f(x)
    caplog.clear()

    for x in range(2):
        start_process(project, DEFINING, definition=definition, revision=2).f(x)
    warning, *runs = caplog.messages
    assert runs == ["running", "running"]
    assert "app.f does not use 3 results" in warning
    shown, _ = warning.split("tiercluster keep app.f:")
    assert "-def f(x): logging.error('running'); return 1" in shown
    assert "+def f(x): logging.error('running'); return 2" in shown


def test_a_cheap_change_is_not_announced(project: Project, caplog: Log) -> None:
    at(project, 1).f(0)
    at(project, 2).f(0)
    assert not caplog.messages


@pytest.mark.usefixtures("all_is_costly")
def test_an_edited_global_is_announced_but_a_sweep_is_not(project: Project, caplog: Log) -> None:
    definition = "def f(): return RATE\nRATE = $rate"
    for rate in (0, 1):
        start_process(project, DEFINING, definition=definition, rate=rate).f()
    (warning,) = caplog.messages
    assert "-RATE = 0\n    +RATE = 1" in warning

    for rates in ([2, 3, 4], [5, 6]):
        app = start_process(project, DEFINING, definition=definition, rate=1)
        for app.RATE in rates:
            app.f()
    assert [text for text in caplog.messages if "does not use" in text] == [warning]


def test_explain_gives_a_command_that_a_running_process_follows_at_once(project: Project) -> None:
    at(project, 1).f(0)
    app = at(project, 2)
    *comments, command = app.f.explain(0).keep_command.splitlines()
    assert command.startswith("tiercluster keep app.f:")
    assert all(line.startswith("#") for line in comments)
    assert "#     +    return 2" in comments
    keep(app.f)
    assert (app.f(0), app.f.explain(0).keep_command) == ((0, 1), None)


# --- requests -------------------------------------------------------------------------------------


def requests_of(memory: Memory, procedure: Any) -> int:
    memory.steps.clear()
    memory.run(procedure)
    return sum(isinstance(step, Operation) for step in memory.steps)


def test_keeping_and_hitting_take_the_same_requests_at_any_size() -> None:
    def calls_at(memory: Memory, revision: int, *, is_batched: bool) -> CachedCalls:
        f = defined_in_notebook(f"[{revision} for _ in x]")
        if is_batched:
            return BatchedCalls(memory.api, f, Caching(batching=Batching(1000, False, (), ())))
        return CachedCalls(memory.api, f, Caching())

    def keep_latest(calls: CachedCalls) -> Any:
        (verdict,) = memory.run(review_calls(calls)).verdicts
        return kept.keep(verdict.subject.catalog, verdict.change)

    counts = set()
    for size, is_batched in ((10, False), (10, True), (2000, True)):
        memory = Memory()
        arguments = (list(range(10)),)
        memory.run(calls_at(memory, 1, is_batched=is_batched).call((list(range(size)),), {}))
        calls = calls_at(memory, 2, is_batched=is_batched)
        keeping = requests_of(memory, keep_latest(calls))

        calls = calls_at(memory, 2, is_batched=is_batched)
        assert memory.run(calls.call(arguments, {})) == [1] * 10
        counts.add((keeping, requests_of(memory, calls.call(arguments, {}))))
    ((_, hitting),) = counts
    assert hitting == 1


# --- a model --------------------------------------------------------------------------------------


@pytest.mark.parametrize("seed", seeds(1, 60))
def test_a_hit_never_crosses_a_change_that_nobody_has_accepted(
    project: Project, cache: Client, caplog: Log, seed: int
) -> None:
    caplog.set_level(logging.ERROR)
    random = Random(seed)
    name = random.choice(["f", "many"])
    colleagues = [{"revision": 1, "library": 1, "data": "a"} for _ in range(2)]
    revision_by_version: dict[str, int] = {}
    accepted: list[Any] = []
    valid: set[tuple[Any, ...]] = set()  # what was computed, and not invalidated since
    crossings = 0

    def reachable(revision: int, library: int) -> set[tuple[int, int]]:
        reached = {(revision, library)}
        for _ in accepted:
            for verdict in accepted:
                old, new = verdict.change.old.version, verdict.change.new.version
                upgrade = [(int(each.old), int(each.new)) for each in verdict.change.upgrades]
                for code, installed in list(reached):
                    before, after = upgrade[0] if upgrade else (installed, installed)
                    if (code, installed) == (revision_by_version[new], after):
                        reached.add((revision_by_version[old], before))
        return reached

    for _ in range(40):
        checkout = random.choice(colleagues)
        action = random.choice(
            ["edit", "edit", "upgrade", "file", "pull", "undo", "invalidate", ""]
        )
        if action == "edit":
            checkout["revision"] = random.randint(1, 4)
        elif action == "upgrade":
            checkout["library"] = random.randint(1, 3)
        elif action == "file":
            checkout["data"] = random.choice("ab")
        elif action == "pull":
            checkout.update(random.choice(colleagues))

        function = getattr(with_library(project, **checkout), name)
        x = random.randrange(2)
        argument = x if name == "f" else [x]
        revision_by_version[function.key_for(argument).split(":")[2]] = checkout["revision"]
        if action == "undo" and accepted:
            undone = random.choice(accepted)
            undo(function, undone)
            accepted = [each for each in accepted if each.change.id != undone.change.id]
        elif action == "invalidate":
            function.invalidate(argument)
            valid = {result for result in valid if result[0] != x}
        elif random.random() < 0.7:
            accepted += keep(function)

        result = tuple(function(argument) if name == "f" else function(argument)[0])
        end_process(cache)
        fresh = (x, checkout["revision"], checkout["library"], checkout["data"])
        if result != fresh:
            crossings += 1
            assert result in valid
            assert (result[0], result[3]) == (x, checkout["data"])
            assert result[1:3] in reachable(checkout["revision"], checkout["library"])
        valid.add(result)
    assert crossings
