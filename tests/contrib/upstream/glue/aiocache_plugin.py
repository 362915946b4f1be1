"""Replaces the memory cache in aiocache's tests with one in the cluster."""

import os
from itertools import count

import pytest
from aiocache.factory import Cache
from aiocache.serializers import StringSerializer

from tiercluster.contrib.aiocache import TierclusterCache

numbers = count()


class InsteadOfMemory(TierclusterCache):
    def __init__(self, **options):
        client = {"namespace": f"aiocache-{os.getpid()}-{next(numbers)}", "timeout": 10.0}
        super().__init__(os.environ["TIERCLUSTER_CLUSTER"], client=client, **options)


Cache.__new__.__defaults__ = (InsteadOfMemory,)


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_call(item):
    """A lock's value is no JSON. The same tests for Redis and memcached begin with this line."""
    if "custom_memory_cache" in item.funcargs:
        item.funcargs["custom_memory_cache"].serializer = StringSerializer()
