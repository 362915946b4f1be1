"""Cache embeddings from Dask workers, and keep them when a disk fails and the cluster crashes.

pip install . 'dask[distributed]' sentence-transformers
python examples/embed_documents.py     # starts three nodes and two workers, and stops them

The documents are paragraphs from Python's manual. The first run embeds 400 documents, and a disk
fails during that run. Then all nodes are killed and restarted. The second run asks for 440
documents, and computes only the 40 new ones.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from pydoc_data.topics import topics

import distributed
import numpy

from tiercluster.testing import Cluster

MODEL = "sentence-transformers/all-MiniLM-L6-v2"
OLD = 400  # documents in the first run
NEW = 40  # additional documents in the second run
PER_TASK = 40
DURABLE_S = 2.0  # after this many seconds, a persistent value survives a crash


class Model(distributed.WorkerPlugin):
    """Loads the model once in each worker, and counts the documents that it is given."""

    name = "model"

    def setup(self, worker: distributed.Worker) -> None:
        from sentence_transformers import SentenceTransformer  # noqa: PLC0415 - only workers need it

        self.model = SentenceTransformer(MODEL, device="cpu")
        self.count = 0


def embed(texts: list[str]) -> numpy.ndarray:
    loaded = distributed.get_worker().plugins["model"]
    loaded.count += len(texts)
    return loaded.model.encode(texts)


def computed(dask: distributed.Client) -> int:
    return sum(dask.run(lambda dask_worker: dask_worker.plugins["model"].count).values())


def run(
    dask: distributed.Client,
    function: Callable[[list[str]], numpy.ndarray],
    documents: list[str],
    meanwhile: Callable[[], None] = lambda: None,
) -> numpy.ndarray:
    before = computed(dask)
    chunks = [documents[at : at + PER_TASK] for at in range(0, len(documents), PER_TASK)]
    tasks = dask.map(function, chunks, pure=False)
    distributed.wait(tasks, return_when="FIRST_COMPLETED")
    meanwhile()
    vectors = numpy.concatenate(dask.gather(tasks))
    print(f"  {len(vectors)} documents, {computed(dask) - before} computed")
    return vectors


def main() -> None:
    paragraphs = (
        part for text in topics.values() for part in text.split("\n\n") if len(part) > 200
    )
    documents = list(dict.fromkeys(paragraphs))[: OLD + NEW]
    with (
        distributed.Client(n_workers=2, threads_per_worker=1, dashboard_address=None) as dask,
        Cluster(3) as cluster,
        cluster.client(timeout=30) as cache,
    ):
        dask.register_plugin(Model())
        # tiercluster cannot see the model, which is loaded in the workers. Passing its name as
        # the version makes the function recompute if you choose another model.
        cached_embed = cache.batched(batch_size=20, version=MODEL, persist=True)(embed)

        def break_a_disk() -> None:
            cluster.fail_tier("n2/cold")
            print("  the disk of n2 breaks; the tier map takes it out of service")

        print("first run")
        first = run(dask, cached_embed, documents[:OLD], break_a_disk)
        cluster.heal_tier("n2/cold")
        print("the disk works again; the tier map puts it back")
        time.sleep(DURABLE_S)

        cluster.kill_node("n1", "n2", "n3")
        print("all three nodes are killed, and started again")
        cluster.restart_node("n1", "n2", "n3")
        cost_s = sum(result.cost_s for result in cached_embed.results())

        print("second run")
        second = run(dask, cached_embed, documents)
        assert numpy.array_equal(first, second[:OLD])
        print(f"  the cached rows had taken {cost_s:.1f} s of computing")


if __name__ == "__main__":
    main()
