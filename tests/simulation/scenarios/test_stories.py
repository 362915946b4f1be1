"""The stories in the documentation tell what the cluster does."""

from __future__ import annotations

from pathlib import Path

import pytest

from .stories import FOLDER, PAGES, retold


@pytest.mark.slow_after_first
@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.stem)
def test_a_story_happens_as_it_is_told(page: Path) -> None:
    told = page.read_text()
    assert told.count("\n$ ") > 5
    assert retold(told) == told, "if intended: ./dev python -m tests.simulation.scenarios.stories"


def test_the_protocol_links_every_story() -> None:
    protocol = (FOLDER.parent / "protocol.md").read_text()
    assert PAGES
    assert [page.name for page in PAGES if f"(stories/{page.name})" not in protocol] == []
