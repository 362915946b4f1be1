"""The examples, each started by the command that it documents, and FastAPI's cached responses."""

# No `from __future__ import annotations`: FastAPI reads those of the endpoints below.

import asyncio
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from urllib.error import HTTPError
from urllib.request import Request, urlopen

import pytest

from tests import ROOT
from tests.harness.cluster import wait_until
from tests.harness.ports import free_ports
from tests.harness.process import PATIENCE_S, environment
from tiercluster.cluster.wire import MAX_VALUE_BYTES

BIN = Path(sys.executable).parent
ANSWER_S = 5.0  # a server that has just started may lose a request, so retry


class Website:
    def __init__(self, port: int) -> None:
        self._base = f"http://127.0.0.1:{port}"

    def ask(self, path: str, method: str = "GET", **headers: str) -> tuple[int, str, str]:
        """The status, the text, and the ETag."""
        names = {name.replace("_", "-"): value for name, value in headers.items()}
        request = Request(self._base + path, method=method, headers=names)
        try:
            with urlopen(request, timeout=PATIENCE_S) as answer:
                return answer.status, answer.read().decode(), answer.headers.get("ETag", "")
        except HTTPError as error:
            with error:
                return error.code, error.read().decode(), error.headers.get("ETag", "")

    def is_up(self) -> bool:
        try:
            urlopen(f"{self._base}/nowhere", timeout=ANSWER_S).close()
        except HTTPError as error:
            error.close()
            return True
        except OSError:
            return False
        return True


@pytest.fixture
def website(request: pytest.FixtureRequest, nodes: str) -> Iterator[Website]:
    """Started by a command, whose PORT is replaced."""
    framework, command = request.param
    pytest.importorskip("django" if framework == "python" else framework)
    (port,) = free_ports(1)
    program, *arguments = command.replace("PORT", str(port)).split()
    process = subprocess.Popen(
        [str(BIN / program), *arguments], cwd=ROOT, env=environment(CACHE_URL=f"tier://{nodes}/?timeout={PATIENCE_S}"),
        stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL,
    )  # fmt: skip
    site = Website(port)
    try:
        wait_until(site.is_up, command)
        yield site
    finally:
        process.kill()
        process.wait()


def _started_by(command: str) -> pytest.MarkDecorator:
    framework = command.split()[0]
    return pytest.mark.parametrize("website", [(framework, command)], indirect=True, ids=["-"])


def _assert_made_once(website: Website) -> None:
    first, second = website.ask("/report/2026"), website.ask("/report/2026")
    assert first == second
    assert first[0] == 200
    assert website.ask("/report/2027") != first


@_started_by("flask --app examples/flask_app run --port PORT")
def test_the_flask_example_makes_a_report_once(website: Website) -> None:
    _assert_made_once(website)
    report = website.ask("/report/2026")
    website.ask("/report/2026", "POST")
    assert website.ask("/report/2026") != report


@_started_by("python examples/django_app.py 127.0.0.1:PORT")
def test_the_django_example_caches_pages_and_sessions(website: Website) -> None:
    _assert_made_once(website)
    assert re.fullmatch(r"1 of \d+ visits\n", website.ask("/")[1])


@_started_by("uvicorn --app-dir examples fastapi_app:app --port PORT")
def test_the_fastapi_example_tells_a_browser_that_it_has_a_report(website: Website) -> None:
    _assert_made_once(website)
    _, report, etag = website.ask("/report/2026")
    assert website.ask("/report/2026", If_None_Match=etag) == (304, "", etag)
    website.ask("/report/2026", "POST")
    status, new, _ = website.ask("/report/2026", If_None_Match=etag)
    assert status == 200
    assert new != report


# --- what a cached response must never do ---------------------------------------------------------


async def _get(app: Any, path: str, **headers: str) -> tuple[int, bytes]:
    """One request, without a socket."""
    scope = {
        "type": "http", "method": "GET", "path": path, "raw_path": path.encode(),
        "query_string": b"", "scheme": "http", "server": ("shop", 80), "http_version": "1.1",
        "headers": [(name.encode(), value.encode()) for name, value in headers.items()],
    }  # fmt: skip
    sent: list[Any] = []

    async def receive() -> dict[str, Any]:
        return {"type": "http.request", "body": b"", "more_body": False}

    async def send(message: Any) -> None:
        sent.append(message)

    await app(scope, receive, send)
    return sent[0]["status"], b"".join(message.get("body", b"") for message in sent[1:])


@pytest.fixture
def shop(nodes: str, namespace: str) -> Any:
    """Each page counts how often it was rendered; a request without a ticket is refused."""
    fastapi = pytest.importorskip("fastapi")
    from tiercluster.contrib.fastapi import TierclusterCache

    def check(request: fastapi.Request) -> None:
        if "ticket" not in request.headers:
            raise fastapi.HTTPException(403)

    cache = TierclusterCache(nodes, namespace=namespace, timeout=PATIENCE_S)
    router = fastapi.APIRouter(
        route_class=cache.route(ttl=60), dependencies=[fastapi.Depends(check)]
    )
    made = []

    @router.get("/page")
    def page() -> int:
        made.append(1)
        return len(made)

    @router.get("/private")
    async def private(response: fastapi.Response) -> int:
        response.headers["Cache-Control"] = "private"
        return page()

    @router.get("/large")
    def large() -> str:
        return "x" * MAX_VALUE_BYTES

    app = fastapi.FastAPI()
    app.include_router(router)
    return app


def test_a_response_too_large_to_cache_is_still_served(shop: Any) -> None:
    status, body = asyncio.run(_get(shop, "/large", ticket="1"))
    assert (status, len(body)) == (200, MAX_VALUE_BYTES + 2)


def test_a_stored_response_is_given_only_to_clients_that_may_see_it(shop: Any) -> None:
    async def visit() -> None:
        assert await _get(shop, "/page", ticket="1") == (200, b"1")
        assert await _get(shop, "/page", ticket="1") == (200, b"1")
        assert (await _get(shop, "/page"))[0] == 403

    asyncio.run(visit())


@pytest.mark.parametrize("header", ["cookie", "authorization"])
def test_what_is_made_for_one_visitor_is_not_cached(shop: Any, header: str) -> None:
    async def visit() -> None:
        assert await _get(shop, "/page", ticket="1", **{header: "me"}) == (200, b"1")
        assert await _get(shop, "/page", ticket="1") == (200, b"2")
        assert await _get(shop, "/page", ticket="1", **{header: "me"}) == (200, b"3")

    asyncio.run(visit())


def test_a_private_response_is_not_cached(shop: Any) -> None:
    async def visit() -> None:
        assert await _get(shop, "/private", ticket="1") == (200, b"1")
        assert await _get(shop, "/private", ticket="1") == (200, b"2")

    asyncio.run(visit())
