"""A suggestion corrects a typo, and never proposes something else."""

from __future__ import annotations

import pytest

from tiercluster.cli.suggestions import correction

KNOWN = ("join", "start", "set", "n1/cold", "n2/cold", "TIERCLUSTER_COLD_SIZE")


@pytest.mark.parametrize(
    ("typed", "meant"),
    [
        ("strat", "start"),
        ("JOIN", "join"),
        ("n2/cld", "n2/cold"),
        ("TIERCLUSTER_COLD_SIEZ", "TIERCLUSTER_COLD_SIZE"),
        ("zone", None),
        ("n4/cold", None),
        ("TIERCLUSTER_COLD_PATH", None),
    ],
)
def test_only_a_typo_is_corrected(typed: str, meant: str | None) -> None:
    assert correction(typed, KNOWN) == meant
