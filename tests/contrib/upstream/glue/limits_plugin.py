"""Replaces the memory storage in the tests of limits with one in the cluster."""

import os
from itertools import count

from limits._storage_scheme import SCHEMES

from tiercluster.contrib.limits import AsyncTierclusterStorage, TierclusterStorage

numbers = count()


def instead_of_memory(storage):
    def make(uri, **options):
        nodes, namespace = (
            os.environ["TIERCLUSTER_CLUSTER"],
            f"limits-{os.getpid()}-{next(numbers)}",
        )
        return storage(f"tier://{nodes}/{namespace}?timeout=10", **options)

    return make


SCHEMES["memory"] = instead_of_memory(TierclusterStorage)
SCHEMES["async+memory"] = instead_of_memory(AsyncTierclusterStorage)
