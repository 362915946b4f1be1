"""Replaces the memory cache in Flask-Caching's tests with one in the cluster."""

import os
import sys
import time
from itertools import count

import pytest
from flask_caching import backends
from flask_caching.backends import simplecache

from tiercluster.contrib.flask import TierclusterCache

MAX_SLEEP_S = 5
numbers = count()


class SimpleCache(TierclusterCache):
    def __init__(self, **options):
        options["namespace"] = f"flask-{os.getpid()}-{next(numbers)}"
        super().__init__(os.environ["TIERCLUSTER_CLUSTER"], timeout=10.0, **options)


backends.SimpleCache = simplecache.SimpleCache = SimpleCache


def sleep_instead(clock, seconds):
    """Their fake clock moves only the memory cache's time; the cluster uses real time."""
    if seconds > MAX_SLEEP_S:
        pytest.skip(f"moves the memory cache's clock by more than {MAX_SLEEP_S} s")
    clock.now += seconds
    time.sleep(seconds)


def pytest_collection_finish():
    sys.modules["conftest"]._Clock.advance = sleep_instead
