"""cachelib's generic cache tests, run on our adapter. Copied into its test folder."""

import os
from itertools import count

import pytest
from clear import ClearTests
from common import CommonTests
from delete_many_with_prefix import DeleteManyWithPrefixTests
from has import HasTests
from serializer import SerializerTests

from tiercluster.contrib.cachelib import TierclusterCache

numbers = count()


@pytest.fixture(autouse=True)
def cache_factory(request):
    def factory(self, *args, **kwargs):
        namespace = f"cachelib-{os.getpid()}-{next(numbers)}"
        nodes = os.environ["TIERCLUSTER_CLUSTER"]
        return TierclusterCache(nodes, *args, namespace=namespace, timeout=10.0, **kwargs)

    request.cls.cache_factory = factory


class TestTierclusterCache(
    CommonTests, HasTests, ClearTests, DeleteManyWithPrefixTests, SerializerTests
):
    pass
