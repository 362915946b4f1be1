"""Replaces `Memory` in joblib's tests with ours: each folder becomes a namespace."""

import hashlib
import os

import joblib

from tiercluster.contrib.joblib import TierclusterMemory


def memory(location=None, **options):
    if location is None or "backend" in options:
        return joblib.Memory(location, **options)
    namespace = hashlib.sha256(str(location).encode()).hexdigest()
    return TierclusterMemory(os.environ["TIERCLUSTER_CLUSTER"], namespace=namespace, **options)


def pytest_collection_modifyitems(items):
    for item in items:
        item.module.Memory = memory
