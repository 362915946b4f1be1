"""The two stores, for the tests that both must pass."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from tiercluster import AsyncClient, Client, async_local, local

from .process import WAIT_TIMEOUT_S

LOCAL_SIZE = "256MiB"  # like a node's disk, so that the same values are too large for both
# For a test that gets the fixture ``store``, but is about something that only a cluster has.
cluster_only = pytest.mark.parametrize("store", ["cluster"], indirect=True)


@dataclass(frozen=True, slots=True)
class StoreUnderTest:
    """Makes clients of one namespace. ``location``: a cluster's addresses, or a directory."""

    location: str | Path
    namespace: str

    @property
    def is_local(self) -> bool:
        return isinstance(self.location, Path)

    def client(self, **options: Any) -> Client:
        make = local if self.is_local else Client
        return make(str(self.location), **self._with_defaults(options))

    def async_client(self, **options: Any) -> AsyncClient:
        make = async_local if self.is_local else AsyncClient
        return make(str(self.location), **self._with_defaults(options))

    def _with_defaults(self, options: dict[str, Any]) -> dict[str, Any]:
        size = {"size": LOCAL_SIZE} if self.is_local else {}
        return {"namespace": self.namespace, "timeout": WAIT_TIMEOUT_S, **size, **options}
