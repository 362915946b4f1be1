"""LangChain's standard tests for caches, run on our adapter."""

import os

import pytest
from langchain_tests.integration_tests import AsyncCacheTestSuite, SyncCacheTestSuite

from tiercluster import Client
from tiercluster.contrib.langchain import TierclusterCache


class WithCache:
    @pytest.fixture
    def cache(self):
        with Client(os.environ["TIERCLUSTER_CLUSTER"], timeout=10.0) as client:
            cache = TierclusterCache(client)
            yield cache
            cache.clear()


class TestSync(WithCache, SyncCacheTestSuite):
    pass


class TestAsync(WithCache, AsyncCacheTestSuite):
    pass
