"""Times the work that a job would also do without a cache, and prints those times at its exit."""

import atexit
import json
import time
from contextlib import contextmanager

OWN_SECONDS = []
atexit.register(lambda: print(json.dumps(OWN_SECONDS)))


@contextmanager
def own_work():
    began = time.perf_counter()
    yield
    OWN_SECONDS.append(time.perf_counter() - began)
