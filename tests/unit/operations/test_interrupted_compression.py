"""An interrupt during compression is raised once, in the thread that has received it."""

from __future__ import annotations

from unittest.mock import Mock

import pytest

from tiercluster.operations import compression
from tiercluster.operations.compressor import Compressor


@pytest.mark.parametrize(
    ("error", "seen_by_others"),
    [(KeyboardInterrupt, InterruptedError), (MemoryError, MemoryError)],
)
def test_the_other_followers_get_an_error_but_never_the_interrupt(
    monkeypatch: pytest.MonkeyPatch,
    error: type[BaseException],
    seen_by_others: type[Exception],
) -> None:
    monkeypatch.setattr(compression, "pack_frame", Mock(side_effect=error))
    compressor = Compressor()
    compressor.feed([bytes(1000)], is_last=True)
    compressor.start_round(helper_count=0, wanted_bytes=1000)
    with pytest.raises(error):
        next(compressor.follow())

    with pytest.raises((error, seen_by_others)) as raised:
        next(compressor.follow())
    assert raised.type is seen_by_others
