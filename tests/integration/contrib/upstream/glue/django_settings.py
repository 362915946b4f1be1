"""Settings for Django's own tests: the cluster replaces its memory cache."""

import os

from django.core.cache.backends import locmem

from tiercluster.contrib.django import TierclusterCache

NODES = os.environ["TIERCLUSTER_CLUSTER"]


class InsteadOfLocMem(TierclusterCache):
    """Django names its memory caches by ``LOCATION``; here that is a namespace."""

    def __init__(self, name, params):
        options = {"namespace": f"locmem-{name}", "timeout": 10.0}
        super().__init__(NODES, {**params, "OPTIONS": options})


locmem.LocMemCache = InsteadOfLocMem

DATABASES = {
    "default": {"ENGINE": "django.db.backends.sqlite3"},
    "other": {"ENGINE": "django.db.backends.sqlite3"},
}
SECRET_KEY = "django_tests_secret_key"
PASSWORD_HASHERS = ["django.contrib.auth.hashers.MD5PasswordHasher"]
DEFAULT_AUTO_FIELD = "django.db.models.AutoField"
USE_TZ = False
