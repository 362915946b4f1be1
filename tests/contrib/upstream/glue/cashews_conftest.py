"""The fixtures that cashews' tests need; its source archive has none. All tests that take any
backend run on the cluster, both directly and inside cashews' transactions."""

import os
from itertools import count
from unittest.mock import Mock

import pytest
from cashews import Cache
from cashews.backends.transaction import TransactionBackend

from tiercluster.contrib.cashews import TierclusterBackend

EXPIRE_S = 0.3  # theirs is 20 ms, for a cache in the process
numbers = count()


def pytest_collection_modifyitems(items):
    for module in {item.module for item in items}:
        if module.__name__ == "tests.test_cache":
            module.EXPIRE = EXPIRE_S


@pytest.fixture(params=["plain", "transaction"])
async def raw_backend(request):
    address = f"tier://{os.environ['TIERCLUSTER_CLUSTER']}/cashews-{os.getpid()}-{next(numbers)}"
    backend = TierclusterBackend(address, suppress=False, timeout=10.0)
    if request.param == "transaction":
        backend = TransactionBackend(backend)
    await backend.init()
    yield backend, request.param
    await backend.close()


@pytest.fixture
def target(raw_backend):
    """The backend, which also remembers its calls."""
    return Mock(wraps=raw_backend[0], is_full_disable=False)


@pytest.fixture
async def cache(target, raw_backend):
    cache = Cache(name=raw_backend[1])
    cache._add_backend(target)
    return cache


@pytest.fixture
def backend_factory():
    return lambda backend, *args, **options: backend(*args, **options)


@pytest.fixture
def redis_dsn():
    """For fixtures that name it although they run without Redis."""
    return ""
