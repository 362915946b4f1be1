"""The quick check of many classes never overlooks an assignment."""

from __future__ import annotations

import pytest

from tiercluster.memoize.reach.class_versions import ClassVersions


@pytest.mark.parametrize("was_restored", [False, True])
@pytest.mark.parametrize("is_used_afterwards", [False, True])
@pytest.mark.parametrize("change", ["replace", "add", "delete"])
def test_a_change_of_a_class_is_noticed(
    change: str, is_used_afterwards: bool, was_restored: bool
) -> None:
    class Table:
        def total(self) -> int:
            return 1

    versions = ClassVersions([int, Table])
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
