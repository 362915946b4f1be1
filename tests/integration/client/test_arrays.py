"""Arrays and frames through real nodes."""

import pandas
import pytest

from tests.harness.process import WAIT_TIMEOUT_S
from tiercluster import Client


@pytest.mark.slow
def test_a_function_of_a_frame_runs_once_for_equal_frames(cluster, namespace):
    runs = []
    with Client(cluster.addresses, namespace=namespace, timeout=WAIT_TIMEOUT_S) as client:

        @client.cached(tags=["sums"])
        def sums(frame):
            runs.append(1)
            return {"by key": frame.groupby("key").sum(), "total": frame["n"].sum()}

        first, again, other = (
            sums(pandas.DataFrame({"key": ["a", "b", "a"], "n": [1, 2, n]})) for n in (3, 3, 4)
        )
    pandas.testing.assert_frame_equal(again["by key"], first["by key"])
    assert (repr(again["total"]), other["total"], len(runs)) == (repr(first["total"]), 7, 2)
