"""A FastAPI application with a cached endpoint: ``uvicorn --app-dir examples fastapi_app:app``.

pip install '.[fastapi]' uvicorn
tiercluster dev     # in another terminal
"""

from __future__ import annotations

import asyncio
import os
import time
from typing import Annotated

from fastapi import Depends, FastAPI

from tiercluster import AsyncClient
from tiercluster.contrib.fastapi import TierclusterCache

# Reports work without the cluster, only slower: hence on_error=miss. Counters still raise.
CACHE_URL = os.environ.get("CACHE_URL", "tier://127.0.0.1:7701/?timeout=0.5&on_error=miss")

cache = TierclusterCache(url=CACHE_URL)
app = FastAPI(lifespan=cache.lifespan)


@app.get("/report/{year}")
@cache.cached(ttl=60, lock=True)  # concurrent requests wait for one run
async def report(year: int) -> dict[str, int | float]:
    await asyncio.sleep(0.5)  # a slow query
    return {"year": year, "made_at": time.time()}


@app.post("/report/{year}")
async def change(year: int) -> dict[str, bool]:
    """Invalidate a year's report, so that the next request computes it again."""
    return {"invalidated": await report.invalidate(year)}


@app.get("/visits")
async def visits(client: Annotated[AsyncClient, Depends(cache)]) -> dict[str, int]:
    return {"visits": await client.incr("visits", initial=0, ttl=None)}
