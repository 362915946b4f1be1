"""A URL in ``depends_on`` recomputes a result whenever its content may have changed."""

from __future__ import annotations

import os
import threading
import time
from base64 import b64encode
from collections.abc import Iterator
from email.utils import formatdate
from http.server import BaseHTTPRequestHandler, HTTPServer
from typing import Any

import pytest

from tiercluster import Client
from tiercluster.errors import Unavailable


class Site(HTTPServer):
    """Sends the same headers for each path, except that ``/latest`` is a redirect."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.host = f"127.0.0.1:{self.server_port}"
        self.latest = ""
        self.etag = '"6500-a"'
        self.age_s = 1000
        self.logins: list[str | None] = []


class Handler(BaseHTTPRequestHandler):
    server: Site

    def do_HEAD(self) -> None:
        self.server.logins.append(self.headers["Authorization"])
        self.send_response(302 if self.path == "/latest" else 200)
        self.send_header("Location", self.server.latest)
        self.send_header("ETag", self.server.etag)
        self.send_header("Last-Modified", formatdate(time.time() - self.server.age_s, usegmt=True))
        self.end_headers()

    do_GET = do_HEAD

    def log_message(self, *arguments: object) -> None: ...


def serve() -> Iterator[Site]:
    with Site() as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        yield server
        server.shutdown()


site = pytest.fixture(serve, name="site")
mirror = pytest.fixture(serve, name="mirror")


@pytest.fixture(autouse=True)
def no_proxy(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("no_proxy", "*")


def depending_on(url: str, cache: Client) -> Any:
    return cache.cached(depends_on=[url])(lambda: os.urandom(8))


def test_the_target_of_a_redirect_counts_but_its_signature_does_not(
    cache: Client, site: Site
) -> None:
    fetch = depending_on(f"http://{site.host}/latest", cache)
    results = []
    for target in ("/v1", "/v2", "/v1", "/get?v=1", "/get?v=2", "/v3?sig=a", "/v3?sig=b"):
        site.latest = target
        results.append(fetch())
    assert list(map(results.index, results)) == [0, 1, 0, 3, 4, 5, 5]


def test_content_that_has_just_changed_is_cached_only_by_its_hash(
    cache: Client, site: Site
) -> None:
    fetch = depending_on(f"http://{site.host}/rates", cache)
    site.age_s = 0
    assert fetch() != fetch()

    site.etag = '"9e107d9d372bb6826bd81d3542a419d6"'
    assert fetch() == fetch()


def test_a_login_goes_to_its_server_alone_and_stays_out_of_errors(
    cache: Client, site: Site, mirror: Site
) -> None:
    fetch = depending_on(f"http://ann:se%40cret@{site.host}/latest", cache)
    for target in ("/v1", f"http://{mirror.host}/v1"):
        site.latest = target
        assert fetch() == fetch()
    assert set(site.logins) == {"Basic " + b64encode(b"ann:se@cret").decode()}
    assert set(mirror.logins) == {None}

    mirror.age_s = 0
    with pytest.raises(Unavailable, match="cannot be checked") as raised:
        fetch.key_for()
    assert "cret" not in str(raised.value)
