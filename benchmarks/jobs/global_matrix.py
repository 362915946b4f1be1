"""20 random walks on a global sparse matrix of 3 million links."""

import numpy as np
from caching import cached, scaled
from scipy import sparse

PAGES = scaled(200_000)
sources, targets = np.random.default_rng(2).integers(0, PAGES, (2, 15 * PAGES))
links = sparse.csr_array((np.full(len(sources), 0.05), (sources, targets)), (PAGES, PAGES))


@cached
def related(page):
    weights = np.zeros(PAGES)
    for _ in range(20):
        weights = links @ weights
        weights[page] += 1
    return np.argsort(weights)[-10:]


print([related(page).tolist() for page in range(scaled(20))])
