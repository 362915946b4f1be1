"""The cluster's status page: its files, and its document, rebuilt at most once a second."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from importlib.resources import files
from typing import NamedTuple

from tiercluster.node.control.node_view import NodeView
from tiercluster.node.page.document import Changes, PageState, snapshot
from tiercluster.node.security.keys import NodeKeys

from .member_reports import MemberReports

FRESH_S = 1.0  # a document is cached for this long
IDLE_S = 30.0  # without a reader; then the connections to other members are closed
KINDS = {
    "html": "text/html; charset=utf-8",
    "css": "text/css; charset=utf-8",
    "js": "text/javascript; charset=utf-8",
    "svg": "image/svg+xml",
}


class File(NamedTuple):
    kind: str
    body: bytes


class StatusPage:
    """Safe to use from several threads."""

    def __init__(self, view: Callable[[], NodeView], members: MemberReports) -> None:
        self._view = view
        self._members = members
        self._lock = threading.Lock()
        self._snapshot = PageState()
        self._changes = Changes()
        self._made_at = self._read_at = -IDLE_S
        self.files = {
            f"/{file.name}": File(KINDS[file.name.rpartition(".")[2]], file.read_bytes())
            for file in (files("tiercluster.node.page") / "files").iterdir()
        }
        self.files["/"] = self.files["/index.html"]

    def document(self, since: int) -> bytes:
        """The cluster as JSON, with the changes after this version of the map."""
        with self._lock:
            self._read_at = time.monotonic()
            if self._read_at - self._made_at >= FRESH_S:
                self._make()
            made = self._snapshot
        return made.body(since)

    def _make(self) -> None:
        view = self._view()
        said = self._members.ask(view.map)
        self._snapshot = snapshot(view, said, self._changes, time.time(), self._members.has_keys)
        self._changes = self._snapshot.changes
        self._made_at = time.monotonic()

    def use_keys(self, keys: NodeKeys) -> None:
        """Use these newly read keys."""
        with self._lock:
            self._members.use_keys(keys)

    def close(self) -> None:
        with self._lock:
            self._members.close()

    def rest(self, now: float) -> None:
        """Close the connections to other members if nobody has read for a while."""
        if now - self._read_at > IDLE_S and self._lock.acquire(blocking=False):
            try:
                self._members.close()
            finally:
                self._lock.release()
