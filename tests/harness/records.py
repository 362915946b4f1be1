"""Writes a record of the catalog without its result, as any client of the cluster could."""

from __future__ import annotations

from tiercluster.memoize.catalog.catalog import Catalog
from tiercluster.memoize.catalog.records import Record
from tiercluster.operations.steps import Procedure
from tiercluster.procedures.api import Api
from tiercluster.values.encodings import RAW


def put_record(api: Api, function: str, record: Record, flags: int = 0) -> Procedure[int]:
    key, value, ttl_s = Catalog(api, f"{function}:").attachment_for(record)
    return api.put_entry(key, ttl_s, RAW | flags, value)
