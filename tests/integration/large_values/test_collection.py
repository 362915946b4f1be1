"""A real node removes the files of dead values, and keeps those of live ones."""

from __future__ import annotations

from pathlib import Path
from random import Random

import pytest

from tests.harness.cluster import ClusterUnderTest, wait_until

SIZE_BYTES = 9 * 2**20


@pytest.mark.slow
def test_a_large_result_that_has_read_many_files_is_kept(tmp_path: Path) -> None:
    inputs = [tmp_path / f"{Random(number).getrandbits(64):x}.txt" for number in range(200)]
    for path in inputs:
        path.write_text(path.name)

    with ClusterUnderTest(tmp_path / "cluster", nodes=1) as cluster, cluster.client() as cache:

        @cache.cached(persist=True)
        def combine(names: list[str]) -> bytes:
            return Random("".join(Path(name).read_text() for name in names)).randbytes(SIZE_BYTES)

        names = list(map(str, inputs))
        combine(names)

        # The round that finds the deleted value judges the result too.
        files_of_result = set(cluster.data("n1").rglob("*.part"))
        cache.set("deleted", Random(0).randbytes(SIZE_BYTES))
        cache.delete("deleted")
        wait_until(
            lambda: set(cluster.data("n1").rglob("*.part")) <= files_of_result,
            "the deleted files to go",
        )
        assert combine.explain(names).reason == "hit"
