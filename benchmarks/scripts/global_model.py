"""A forest of 100 trees, and 20 predictions with it as a global."""

import numpy as np
from caching import cached, scaled
from sklearn.ensemble import ExtraTreesRegressor


def samples(seed):
    return np.random.default_rng(seed).random((scaled(5000), 12))


@cached
def train(trees):
    known = samples(0)
    return ExtraTreesRegressor(trees, random_state=0).fit(known, known.sum(axis=1))


@cached
def predict(batch):
    return forest.predict(samples(batch))


forest = train(scaled(100))
print([predict(batch).sum() for batch in range(scaled(20))])
