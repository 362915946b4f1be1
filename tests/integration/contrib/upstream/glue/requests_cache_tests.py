"""requests-cache's generic backend tests, run on our adapter. Copied into its test folder."""

import os

from tests.integration.base_cache_test import BaseCacheTest
from tests.integration.base_storage_test import BaseStorageTest

from tiercluster import Client
from tiercluster.contrib.requests_cache import TierclusterCache, TierclusterDict

NODES = os.environ["TIERCLUSTER_CLUSTER"]


class TestTierclusterDict(BaseStorageTest):
    def init_cache(self, cache_name="test", index=0, clear=True, serializer="pickle", **kwargs):
        client = Client(NODES, namespace=f"{cache_name}-{index}", timeout=10.0)
        cache = TierclusterDict(client, serializer=serializer, ttl_offset=3600)
        if clear:
            cache.clear()
        return cache


class TestTierclusterCache(BaseCacheTest):
    backend_class = TierclusterCache
    init_kwargs = {"nodes": NODES, "client": {"timeout": 10.0}}
