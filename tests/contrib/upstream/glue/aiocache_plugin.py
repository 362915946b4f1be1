"""Replaces the memory cache in aiocache's tests with one in the cluster."""

import os
from itertools import count

from aiocache.factory import Cache

from tiercluster.contrib.aiocache import TierclusterCache

numbers = count()


class InsteadOfMemory(TierclusterCache):
    def __init__(self, **options):
        client = {"namespace": f"aiocache-{os.getpid()}-{next(numbers)}", "timeout": 10.0}
        super().__init__(os.environ["TIERCLUSTER_CLUSTER"], client=client, **options)


Cache.__new__.__defaults__ = (InsteadOfMemory,)
