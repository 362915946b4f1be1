"""A backend for Flask-Caching: ``CACHE_TYPE = "tiercluster.contrib.flask.TierclusterCache"``."""

from __future__ import annotations

import warnings
from typing import Any

from flask import Flask
from flask_caching.backends.base import BaseCache

from . import cachelib


class TierclusterCache(cachelib.TierclusterCache, BaseCache):
    """``CACHE_OPTIONS`` are those of the cache for cachelib."""

    NAMESPACE = "flask"

    def __init__(self, *args: Any, ignore_errors: bool | None = None, **options: Any) -> None:
        if ignore_errors is not None:
            text = "'ignore_errors' is deprecated: use 'ignore_delete_many_errors'"
            warnings.warn(text, DeprecationWarning, stacklevel=2)
            options["ignore_delete_many_errors"] = ignore_errors
        super().__init__(*args, **options)

    @classmethod
    def factory(
        cls, app: Flask, config: dict[str, Any], args: list[Any], kwargs: dict[str, Any]
    ) -> TierclusterCache:
        return cls(*args, **{"key_prefix": config.get("CACHE_KEY_PREFIX"), **kwargs})
