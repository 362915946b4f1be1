"""200 simulations in two processes."""

import multiprocessing

import numpy as np
from caching import cached, scaled


@cached
def peaks(seed):
    return np.random.default_rng(seed).normal(size=(5000, 250)).cumsum(axis=1).max(axis=1)


def mean_peak(seed):
    return peaks(seed).mean()


if __name__ == "__main__":
    with multiprocessing.get_context("spawn").Pool(2) as pool:
        print(pool.map(mean_peak, range(scaled(200))))
