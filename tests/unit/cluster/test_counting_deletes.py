"""Counting the keys of a prefix delete ends at the call's deadline, however busy the node is."""

from __future__ import annotations

from math import inf

import pytest

from tiercluster.cluster.protocol.messages import Count
from tiercluster.cluster.scans import count_deleted
from tiercluster.cluster.session.operations import DeletePrefixOp
from tiercluster.operations.operations import Patience
from tiercluster.operations.steps import Step, run, with_deadline

PAGES = 3


@pytest.mark.parametrize(("until", "patience"), [(10.0, Patience.HURRIED), (inf, Patience.NONE)])
def test_slow_pages_do_not_postpone_the_deadline(until: float, patience: Patience) -> None:
    """A caller that shows progress has no deadline, and so still waits for a busy node."""
    delete = DeletePrefixOp("n1", b"prefix", cursor=0)
    delete.result = Count(count=1, cursor=1)
    pages: list[tuple[float, Patience]] = []

    def answer_slowly(page: Step) -> None:
        assert isinstance(page, DeletePrefixOp)
        pages.append((page.until, page.patience))
        page.extra_time_s = 5.0
        page.result = Count(count=1, cursor=PAGES - len(pages))

    counts: list[int] = []
    counting = count_deleted([delete], b"prefix", counts.append)
    run(counting if until == inf else with_deadline(until, counting), answer_slowly)

    assert pages == [(until, patience)] * PAGES
    assert sum(counts) == 1 + PAGES
