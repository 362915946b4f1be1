"""Hits of a batched function on `local()`, beside diskcache's hits of the same items one by one.

    python benchmarks/batches.py [--rounds N] [--items N]

The two take turns; times are medians. Without PyTorch, the DataLoader is left out.
"""

from __future__ import annotations

import argparse
import statistics
import tempfile
import timeit
from collections.abc import Callable
from importlib.util import find_spec
from typing import Any

import diskcache
import numpy

import tiercluster

Load = Callable[[list[Any]], Any]


def embedding(text: str) -> numpy.ndarray:
    return numpy.random.default_rng(list(text.encode()[:20])).random(384, "float32")


def embeddings(texts: list[str]) -> numpy.ndarray:
    return numpy.stack([embedding(text) for text in texts])


def sample(index: int) -> numpy.ndarray:
    return numpy.random.default_rng(index).random(25_000, "float32")  # 100 KB


def samples(indices: list[int]) -> list[numpy.ndarray]:
    return [sample(index) for index in indices]


class Dataset:
    def __init__(self, load: Load, count: int) -> None:
        self.__getitems__ = load
        self._count = count

    def __len__(self) -> int:
        return self._count


def epoch(load: Load, count: int) -> None:
    from torch.utils.data import DataLoader

    for _ in DataLoader(Dataset(load, count), batch_size=32, shuffle=True):
        pass


def compare(name: str, job: Callable[[Load], Any], ours: Load, theirs: Load, rounds: int) -> None:
    first, *later = [
        [timeit.timeit(lambda load=load: job(load), number=1) for load in (ours, theirs)]
        for _ in range(rounds + 1)
    ]
    for state, (a, b) in (
        ("new", first),
        ("cached", map(statistics.median, zip(*later, strict=True))),
    ):
        print(f"{f'{name}, {state}':40} {a * 1e3:11.0f} {b * 1e3:9.0f} {a / b:6.2f}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=9)
    parser.add_argument("--items", type=int, default=4000)
    options = parser.parse_args()
    texts = [f"{n} is the number of this document. " * 6 for n in range(options.items)]
    with (
        tempfile.TemporaryDirectory() as directory,
        tiercluster.local(f"{directory}/ours") as cache,
        diskcache.Cache(f"{directory}/theirs") as peer,
    ):
        print(f"{'ms':40} tiercluster diskcache  ratio")
        one_embedding = peer.memoize()(embedding)
        one_sample = peer.memoize()(sample)
        compare(
            f"{len(texts):,} embeddings",
            lambda load: load(texts),
            cache.batched(embeddings),
            lambda texts: numpy.stack(list(map(one_embedding, texts))),
            options.rounds,
        )
        if find_spec("torch"):
            epoch(samples, 1)  # imports PyTorch
            compare(
                f"epoch of {len(texts) // 4:,} items of 100 KB",
                lambda load: epoch(load, len(texts) // 4),
                cache.batched(samples),
                lambda indices: list(map(one_sample, indices)),
                options.rounds,
            )


if __name__ == "__main__":
    main()
