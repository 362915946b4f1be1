"""Arrays and frames through real nodes."""

import numpy
import pandas
import pytest

from tests.harness.cluster import wait_until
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


def test_readers_of_a_near_cache_have_arrays_of_their_own(cluster, namespace):
    with Client(
        cluster.addresses, namespace=namespace, near_cache=9, timeout=WAIT_TIMEOUT_S
    ) as near:
        written = numpy.zeros(3)
        near.set("array", written)
        written += 1

        def read_and_change():
            for array in (near.get("array"), near.get_many(["array"])["array"]):
                assert not array.any()
                array += 1
            return near.stats().near_hits > 3

        wait_until(read_and_change, "the array is read from the near cache")
