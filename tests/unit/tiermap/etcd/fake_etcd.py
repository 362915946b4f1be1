"""As much of etcd as the map uses: keys with revisions, ranges and transactions."""

from __future__ import annotations

from base64 import b64decode
from collections.abc import Callable
from typing import Any

from tiercluster.tiermap.etcd import EtcdError

Pair = dict[str, str]


class FakeEtcd:
    """``before`` and ``after`` each request may raise EtcdError: it was lost on its way, or its
    answer was."""

    def __init__(self) -> None:
        self.pairs: dict[bytes, Pair] = {}
        self.revision = 1
        self.written_bytes = 0
        self.before: Callable[[], None] = lambda: None
        self.after: Callable[[], None] = lambda: None

    def call(self, path: str, body: dict[str, Any]) -> dict[str, Any]:
        self.before()
        if path == "/v3/kv/put":
            body = {"success": [{"request_put": body}]}
        answer = self._carry_out(body)
        self.after()
        return answer

    def _carry_out(self, body: dict[str, Any]) -> dict[str, Any]:
        succeeded = all(self._holds(comparison) for comparison in body.get("compare", []))
        requests = (
            [next(iter(operation.items())) for operation in body["success"]] if succeeded else []
        )
        if any(kind != "request_range" for kind, _ in requests):
            self.revision += 1
        responses = [getattr(self, f"_{kind}")(request) for kind, request in requests]
        header = {"revision": str(self.revision)}
        return {"header": header, "responses": responses} | (
            {"succeeded": True} if succeeded else {}
        )

    def _holds(self, compare: dict[str, str]) -> bool:
        assert (compare["target"], compare["result"]) == ("MOD", "EQUAL")
        pair = self.pairs.get(b64decode(compare["key"]), {})
        return pair.get("mod_revision", "0") == compare["mod_revision"]

    def _request_put(self, request: dict[str, str]) -> dict[str, Any]:
        key, now = b64decode(request["key"]), str(self.revision)
        since = self.pairs[key]["create_revision"] if key in self.pairs else now
        self.pairs[key] = {**request, "create_revision": since, "mod_revision": now}
        self.written_bytes += len(b64decode(request["value"]))
        return {"response_put": {}}

    def _request_delete_range(self, request: dict[str, str]) -> dict[str, Any]:
        self.pairs.pop(b64decode(request["key"]), None)
        return {"response_delete_range": {}}

    def _request_range(self, request: dict[str, Any]) -> dict[str, Any]:
        first = b64decode(request["key"])
        end = b64decode(request["range_end"]) if "range_end" in request else first + b"\0"
        since = int(request.get("min_create_revision", 0))
        found = [
            {k: v for k, v in pair.items() if k != "value" or (v and not request.get("keys_only"))}
            for key, pair in sorted(self.pairs.items())
            if first <= key < end and int(pair["create_revision"]) >= since
        ]
        return {"response_range": {"kvs": found} if found else {}}


def lost() -> None:
    raise EtcdError("lost")
