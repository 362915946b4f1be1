"""Django's tests for cache backends, run on ours; a file of its test package ``cache``."""

import json
import os
from unittest import skip

from django.test import TestCase, override_settings

from . import tests

BASE = {
    "BACKEND": "tiercluster.contrib.django.TierclusterCache",
    "LOCATION": os.environ["TIERCLUSTER_CLUSTER"],
    "OPTIONS": {"timeout": 10.0},
}
CACHES = tests.caches_setting_for_tests(base=BASE, exclude={"cull", "zero_cull"})


@override_settings(CACHES=CACHES)
class TierclusterCacheTests(tests.BaseCacheTests, TestCase):
    pass


for name, reason in json.loads(os.environ["LEFT_OUT"]).items():
    case, _, method = name.partition(".")
    owner = globals().get(case) or getattr(tests, case)
    if method:
        setattr(owner, method, skip(reason)(getattr(owner, method)))
    else:
        skip(reason)(owner)
