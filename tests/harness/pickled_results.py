"""Results that only pickle can store, one of which records that it was loaded."""

from __future__ import annotations

import uuid
from collections.abc import Callable
from typing import Any

from tiercluster import Client

SECRET = "what only the team knows"
LOADED: list[str] = []


class Box:
    """An object of a user's class that holds any value."""

    def __init__(self, held: Any = None) -> None:
        self.held = held


def note_load() -> str:
    LOADED.append("loaded")
    return "planted"


class Canary:
    """An object that calls `note_load` when it is unpickled."""

    def __reduce__(self) -> tuple[Any, ...]:
        return note_load, ()


class Counted:
    """A cached function under the key ``k``, which counts its runs."""

    def __init__(self, cache: Client, make: Callable[[], Any], **options: Any) -> None:
        self.runs = 0

        def counted() -> Any:
            self.runs += 1
            return make()

        counted.__qualname__ = f"f{uuid.uuid4().hex}"  # a function warns only once
        self.call = cache.cached(key="k", **options)(counted)

    def hit(self) -> Any:
        self.call()
        found = self.call()
        assert self.runs == 1
        return found
