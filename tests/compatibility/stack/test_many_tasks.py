"""A worker's descriptors and threads do not grow with its tasks. ``STACK_TASKS`` sets how many."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from .isolated import run_isolated

TASKS = int(os.environ.get("STACK_TASKS", "10000"))

SCRIPT = """
import tiercluster
from tests.compatibility.stack.usage import usage

cache = tiercluster.Client.from_env(timeout=60)

@cache.cached(lock=True)
def square(n):
    cache.get_many(map(str, range(64)))  # so that the first tasks connect to every node
    return n * n

def check(submit, gather):
    futures, seen = [], []
    for count in (10, TASKS):
        futures += [submit(square, n % 100) for n in range(len(futures), count)]
        assert gather(futures) == [(n % 100) ** 2 for n in range(count)]
        seen += gather([submit(usage)])
    print(seen)
    assert seen[0] == seen[1]

if __name__ == "__main__":
"""
WORKERS = {
    "distributed": """
    import distributed
    with distributed.Client(n_workers=1, threads_per_worker=1, dashboard_address=None) as dask:
        check(lambda *call: dask.submit(*call, pure=False), dask.gather)
""",
    "ray": """
    import ray
    ray.init(num_cpus=1, include_dashboard=False)
    # As an argument, the function is unpickled for every task.
    check(ray.remote(lambda function, *args: function(*args)).remote, ray.get)
""",
}


@pytest.mark.root
@pytest.mark.parametrize("library", WORKERS)
def test_many_tasks_leave_a_worker_with_as_many_descriptors_and_threads_as_ten(
    library: str, tmp_path: Path
) -> None:
    run_isolated(library, SCRIPT.replace("TASKS", str(TASKS)) + WORKERS[library], tmp_path, nodes=3)
