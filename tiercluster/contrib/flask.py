"""A backend for Flask-Caching: ``CACHE_TYPE = "tiercluster.contrib.flask.TierclusterCache"``."""

from __future__ import annotations

import warnings
from typing import Any

from flask import Flask
from flask_caching.backends.base import BaseCache

from . import cachelib


class TierclusterCache(cachelib.TierclusterCache, BaseCache):
    """A Flask-Caching backend. Set ``CACHE_TYPE`` to the import path of this class.

    ``CACHE_OPTIONS`` takes the arguments of `tiercluster.contrib.cachelib.TierclusterCache`.
    """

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
