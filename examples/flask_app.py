"""A Flask application that caches a slow page: ``flask --app examples/flask_app run``.

pip install '.[flask]'
tiercluster dev     # in another terminal
"""

from __future__ import annotations

import os
import time

from flask import Flask
from flask_caching import Cache

# With on_error=miss, pages still work while the cluster is down. They are just slower.
CACHE_URL = os.environ.get("CACHE_URL", "tier://127.0.0.1:7701/?timeout=0.5&on_error=miss")

app = Flask(__name__)
cache = Cache(
    app,
    config={
        "CACHE_TYPE": "tiercluster.contrib.flask.TierclusterCache",
        "CACHE_OPTIONS": {"url": CACHE_URL},
    },
)


@app.get("/report/<int:year>")
@cache.cached(timeout=60)
def report(year: int) -> str:
    time.sleep(0.5)  # a slow query
    return f"{year}: made at {time.time():.3f}\n"


@app.post("/report/<int:year>")
def change(year: int) -> str:
    cache.delete(f"view//report/{year}")
    return f"{year}: the next reader gets a new one\n"
