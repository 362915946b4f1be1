"""The quick check of many classes never overlooks an assignment."""

from __future__ import annotations

import sys
from queue import Queue
from types import ModuleType

import pytest

from tests.unit.memoize.watches import Exclusions, running
from tiercluster.memoize.inputs.watching import Watch
from tiercluster.memoize.reach import monkey_patches
from tiercluster.memoize.reach.class_versions import ClassVersion, ClassVersions


@pytest.mark.parametrize("was_restored", [False, True])
@pytest.mark.parametrize("is_used_afterwards", [False, True])
@pytest.mark.parametrize("change", ["replace", "add", "delete"])
def test_a_change_of_a_class_is_noticed(
    change: str, is_used_afterwards: bool, was_restored: bool
) -> None:
    class Table:
        def total(self) -> int:
            return 1

    versions = ClassVersions([ClassVersion.of(int), ClassVersion.of(Table)])
    assert versions.are_current()
    if was_restored:
        Table.total = Table.total
        assert versions.are_current()

    if change == "delete":
        del Table.total
    else:
        setattr(Table, "total" if change == "replace" else "mean", lambda self: 2)
    if is_used_afterwards:
        hasattr(Table(), "total")
    assert not versions.are_current()


def test_our_own_wrappers_are_not_a_change() -> None:
    outside_run = ClassVersions([ClassVersion.of(Queue)])
    with running(Watch(Exclusions(excludes_all=False))):
        inside_run = ClassVersions([ClassVersion.of(Queue)])
        assert outside_run.are_current()
    assert inside_run.are_current()


def test_only_a_class_that_has_changed_is_searched_again(monkeypatch: pytest.MonkeyPatch) -> None:
    library = ModuleType("tables")
    library.__file__ = "/site-packages/tables.py"
    exec("class Table: pass\nclass Column: pass", vars(library))  # noqa: S102
    monkeypatch.setitem(sys.modules, "tables", library)
    monkey_patches._group_modules.cache_clear()  # noqa: SLF001
    assert monkey_patches.monkey_patches_in("tables") == []

    searched: list[type] = []
    search = monkey_patches._patches_in  # noqa: SLF001

    def note_and_search(cls: type, is_users: object) -> object:
        searched.append(cls)
        return search(cls, is_users)

    monkeypatch.setattr(monkey_patches, "_patches_in", note_and_search)
    library.Table.total = lambda self: 1
    assert [patch.label for patch in monkey_patches.monkey_patches_in("tables")] == ["Table.total"]
    assert searched == [library.Table]
