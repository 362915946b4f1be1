"""One result, an array of 800 MB, all of which is then read."""

import numpy as np
from caching import cached, scaled


@cached
def simulate(paths):
    return np.random.default_rng(1).standard_t(5, (paths, 1000))


print(simulate(scaled(100_000)).max())
