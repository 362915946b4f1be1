"""dogpile.cache's generic backend tests, run on our adapter. Copied into its test folder."""

import os

from dogpile.testing.fixtures import (
    _GenericBackendTestSuite,
    _GenericMutexTestSuite,
    _GenericSerializerTestSuite,
)

ARGUMENTS = {"nodes": os.environ["TIERCLUSTER_CLUSTER"], "timeout": 10.0}


class TierclusterTest(_GenericBackendTestSuite):
    backend = "tiercluster"
    config_args = {"arguments": ARGUMENTS}


class TierclusterSerializerTest(_GenericSerializerTestSuite, TierclusterTest):
    pass


class TierclusterLockTest(TierclusterTest):
    """All of it again, with locks of the cluster."""

    config_args = {"arguments": {**ARGUMENTS, "distributed_lock": True}}


class TierclusterMutexTest(_GenericMutexTestSuite):
    backend = "tiercluster"
    config_args = {"arguments": {**ARGUMENTS, "distributed_lock": True}}
