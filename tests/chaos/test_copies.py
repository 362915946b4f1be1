"""Processes that share their local copies read no stale result, while some of them are killed."""

from __future__ import annotations

import subprocess
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from random import Random

import pytest

from tests.harness import mounts
from tests.harness.cluster import ClusterUnderTest
from tests.harness.local_caches import program, said

WORKER_COUNT = 3
LIMIT_BYTES = 12 * 2**20  # two of the three results
WORKER = """
import random, signal, types
from tiercluster.cluster import cluster_store
from tiercluster.operations import local_directory

os.environ["XDG_CACHE_HOME"] = place
cluster_store.is_of_this_machine = lambda address: False
local_directory.file_system_type = lambda path: "ext4"
WORLD = types.SimpleNamespace(seed=0, is_doomed=False)

def pwritev(descriptor, data, at, real=os.pwritev):
    if at and WORLD.is_doomed:
        os.kill(os.getpid(), signal.SIGKILL)
    return real(descriptor, data, at)

def value_of(seed):
    repeats = 1 if seed % 2 else 1024
    return seed.to_bytes(4) + random.Random(seed).randbytes(5 * 2**20 // repeats) * repeats

os.pwritev = pwritev
cache = tiercluster.Client(
    {address!r}, namespace={namespace!r}, timeout=120, disk_cache_size={size}
)

@cache.cached(key="result:{{name}}")
def result(name):
    return value_of(WORLD.seed)

for line in sys.stdin:
    action, name, seed, fate = line.split()
    WORLD.seed, WORLD.is_doomed = int(seed), fate == "dies"
    value = result.refresh(name) if action == "refresh" else result(name)
    seed = int.from_bytes(value[:4])
    print(seed if value == value_of(seed) else "corrupt", flush=True)
    if action == "invalidate":
        result.invalidate(name)
        print("done", flush=True)
"""

pytestmark = [pytest.mark.slow, pytest.mark.linux]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ClusterUnderTest]:
    directory = tmp_path_factory.mktemp("node")
    with ClusterUnderTest(directory, nodes=1, sizes={"cold": "1GiB"}) as started:
        yield started


@pytest.mark.parametrize(
    ("seed", "disk"), [(0, "large"), (1, "large"), pytest.param(2, "fills", marks=pytest.mark.root)]
)
def test_no_read_is_stale(
    cluster: ClusterUnderTest, tmp_path: Path, namespace: str, seed: int, disk: str
) -> None:
    random = Random(seed)
    code = WORKER.format(address=cluster.addresses, namespace=namespace, size=LIMIT_BYTES)
    seed_by_name: dict[str, int] = {}  # the model
    filler = None
    deaths = 0
    if disk == "fills":
        mounts.mount_tmpfs(tmp_path, "32m")

    def ask(worker: subprocess.Popen[str], *words: object) -> None:
        print(*words, file=worker.stdin, flush=True)

    with ExitStack() as stack:
        workers = [stack.enter_context(program(code, tmp_path)) for _ in range(WORKER_COUNT)]
        for step in range(30):
            name = random.choice("abc")
            if disk == "fills" and step % 5 == 4:
                filler = mounts.fill(tmp_path) if filler is None else filler.unlink()

            # One worker changes the result.
            writer = random.choice(workers)
            if name in seed_by_name and random.random() < 0.2:
                ask(writer, "invalidate", name, step, "lives")
                assert (said(writer), said(writer)) == (str(seed_by_name.pop(name)), "done")
            if name not in seed_by_name or random.random() < 0.3:
                action = "refresh" if name in seed_by_name else "call"
                ask(writer, action, name, step, "lives")
                assert said(writer) == str(step)
                seed_by_name[name] = step

            # Then all read at once. One of them dies if it begins to write a copy.
            names = [random.choice([name, *seed_by_name]) for _ in workers]
            doomed = random.choice(workers) if random.random() < 0.4 else None
            for worker, read_name in zip(workers, names, strict=True):
                ask(worker, "call", read_name, -1, "dies" if worker is doomed else "lives")
            for index, read_name in enumerate(names):
                answer = said(workers[index])
                if workers[index] is doomed and not answer:
                    deaths += 1
                    workers[index] = stack.enter_context(program(code, tmp_path))
                else:
                    assert answer == str(seed_by_name[read_name])

            sealed = [file for file in tmp_path.rglob("*.part") if not file.stat().st_mode & 0o200]
            assert sum(file.stat().st_size for file in sealed) <= LIMIT_BYTES
    print(f"{deaths} workers were killed")
