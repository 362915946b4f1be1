"""The most frequent calls do not become more expensive unnoticed, in the client or in the nodes."""

from __future__ import annotations

import json

import pytest

from tests import ROOT
from tests.harness import bytecodes
from tests.harness.process import python_output

TOLERANCE = 0.05
TOLERANCE_OF_MISS = 0.15  # a miss runs the function too, so its overhead matters less
RECORD = f"./dev python -m {bytecodes.__name__} --record"


@pytest.mark.alone  # on a busy host, a late reply sends the client down its slower path
@pytest.mark.linux
def test_the_frequent_calls_run_the_recorded_number_of_instructions() -> None:
    """A count far below its record fails too, because that record would hide the next increase."""
    recorded = json.loads(bytecodes.RECORDED.read_text()).get(bytecodes.PYTHON)
    if recorded is None:
        pytest.skip(f"needs figures for {bytecodes.PYTHON}: {RECORD}")
    output = python_output("-m", bytecodes.__name__, timeout_s=600, PYTHONPATH=str(ROOT))
    expected = {
        call: pytest.approx(count, rel=TOLERANCE_OF_MISS if "miss" in call else TOLERANCE)
        for call, count in recorded.items()
    }
    assert json.loads(output) == expected, f"if intended: {RECORD}"
