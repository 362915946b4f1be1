"""The module `caching` of the jobs that use tiercluster, which notices an edit by itself."""

import tiercluster

cache = tiercluster.connect()


def cached(version=None):
    return cache.cached(untracked=["own_work"])
