"""The examples, each started by the command that it documents, and FastAPI's cached endpoints."""

# No `from __future__ import annotations`: FastAPI reads those of the endpoints below.

import asyncio
import gc
import itertools
import re
import subprocess
import sys
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Annotated, Any
from urllib.error import HTTPError
from urllib.request import Request, urlopen

import pytest
from pydantic import BaseModel

from tests import ROOT
from tests.harness.cluster import wait_until
from tests.harness.pages import left_to
from tests.harness.ports import free_ports
from tests.harness.process import WAIT_TIMEOUT_S, environment, python_output
from tiercluster.client.setup import api_of

BIN = Path(sys.executable).parent
ON_THE_PAGE = "test_the_flask_example_makes_a_report_once"  # for all three commands
ANSWER_S = 5.0  # a server that has just started may lose a request, so retry


class Website:
    def __init__(self, port: int) -> None:
        self._base = f"http://127.0.0.1:{port}"

    def ask(self, path: str, method: str = "GET") -> tuple[int, str]:
        """The status and the text."""
        request = Request(self._base + path, method=method)
        try:
            with urlopen(request, timeout=WAIT_TIMEOUT_S) as answer:
                return answer.status, answer.read().decode()
        except HTTPError as error:
            with error:
                return error.code, error.read().decode()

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
def website(request: pytest.FixtureRequest, nodes: str, tmp_path: Path) -> Iterator[Website]:
    """Started by a command, whose PORT is replaced."""
    framework, command = request.param
    pytest.importorskip("django" if framework == "python" else framework)
    (port,) = free_ports(1)
    program, *arguments = command.replace("PORT", str(port)).split()
    process = subprocess.Popen(
        [str(BIN / program), *arguments],
        cwd=ROOT,
        env=environment(
            CACHE_URL=f"tier://{nodes}/?timeout={WAIT_TIMEOUT_S}", TMPDIR=str(tmp_path)
        ),
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
    )
    site = Website(port)
    try:
        wait_until(site.is_up, command)
        yield site
    finally:
        process.kill()
        process.wait()


def _started_by(framework: str, port: str) -> pytest.MarkDecorator:
    """The command of docs/frameworks.md, with an argument for a free port."""
    [line] = [line for line in left_to(ON_THE_PAGE)[0].splitlines() if line.startswith(framework)]
    command = f"{line.partition('#')[0]} {port}"
    return pytest.mark.parametrize("website", [(framework, command)], indirect=True, ids=["-"])


def _assert_made_once(website: Website) -> None:
    first, second = website.ask("/report/2026"), website.ask("/report/2026")
    assert first == second
    assert first[0] == 200
    assert website.ask("/report/2027") != first


@pytest.mark.slow
@_started_by("flask", "--port PORT")
def test_the_flask_example_makes_a_report_once(website: Website) -> None:
    _assert_made_once(website)
    report = website.ask("/report/2026")
    website.ask("/report/2026", "POST")
    assert website.ask("/report/2026") != report


@pytest.mark.slow
@_started_by("python", "127.0.0.1:PORT")
def test_the_django_example_caches_pages_and_sessions(website: Website) -> None:
    _assert_made_once(website)
    assert re.fullmatch(r"1 of \d+ visits\n", website.ask("/")[1])


@pytest.mark.slow
@_started_by("uvicorn", "--port PORT")
def test_the_fastapi_example_makes_a_report_once(website: Website) -> None:
    _assert_made_once(website)
    report = website.ask("/report/2026")
    website.ask("/report/2026", "POST")
    assert website.ask("/report/2026") != report


WITHOUT_CLUSTER = """
import runpy, sys
from django.core.management import execute_from_command_line
from django.test import Client

urls = type(sys)("example")
vars(urls).update(runpy.run_path(sys.argv[1], run_name="example"))
sys.modules["example"] = urls
execute_from_command_line(["", "migrate", "--verbosity=0"])
browser = Client(SERVER_NAME="localhost")
print(browser.get("/").text + browser.get("/").text, browser.get("/report/2026").status_code)
"""


@pytest.mark.slow
def test_the_django_example_keeps_its_pages_and_sessions_without_the_cluster() -> None:
    pytest.importorskip("django")
    example, url = ROOT / "examples/django_app.py", "tier://127.0.0.1:1/?timeout=0.1&on_error=miss"
    said = python_output("-c", WITHOUT_CLUSTER, str(example), CACHE_URL=url)
    assert said.endswith("2 of an unknown number of visits\n 200\n")


def test_the_fastapi_example_makes_reports_without_the_cluster(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    pytest.importorskip("fastapi")
    monkeypatch.delenv("CACHE_URL", raising=False)
    source = (ROOT / "examples/fastapi_app.py").read_text()
    example: dict[str, Any] = {"__name__": "fastapi_app"}
    exec(source.replace(":7701", ":1").replace("sleep(0.5)", "sleep(0)"), example)  # noqa: S102
    assert asyncio.run(_get(example["app"], "/report/2026"))[0] == 200


# --- cached endpoints -----------------------------------------------------------------------------


async def _get(app: Any, path: str, **headers: str) -> tuple[int, bytes]:
    """One request, without a socket."""
    scope = {
        "type": "http",
        "method": "GET",
        "path": path,
        "raw_path": path.encode(),
        "query_string": b"",
        "scheme": "http",
        "server": ("shop", 80),
        "http_version": "1.1",
        "headers": [(name.encode(), value.encode()) for name, value in headers.items()],
    }
    sent: list[Any] = []

    async def receive() -> dict[str, Any]:
        return {"type": "http.request", "body": b"", "more_body": False}

    async def send(message: Any) -> None:
        sent.append(message)

    await app(scope, receive, send)
    return sent[0]["status"], b"".join(message.get("body", b"") for message in sent[1:])


class Page(BaseModel):
    user: str
    year: int


@pytest.mark.usefixtures("lenient")
def test_cached_endpoints_tell_users_apart_in_every_lifespan(nodes: str, namespace: str) -> None:
    fastapi = pytest.importorskip("fastapi")
    from tiercluster.contrib.fastapi import TierclusterCache

    cache = TierclusterCache(nodes, namespace=namespace, timeout=WAIT_TIMEOUT_S)
    app, threads = fastapi.FastAPI(lifespan=cache.lifespan), []
    header, query, dependency = fastapi.Header(), fastapi.Query(2026), fastapi.Depends(cache)

    @app.get("/async")
    @cache.cached(ttl=60)
    async def awaited(user: str = header, year: int = query, client: Any = dependency) -> Page:
        threads.append(threading.current_thread())
        await client.ping()
        return Page(user=user, year=year)

    @app.get("/sync")
    @cache.cached
    def blocking(user: Annotated[str, fastapi.Header()]) -> "Page":
        threads.append(threading.current_thread())
        return Page(user=user, year=2026)

    @app.get("/request")
    @cache.cached(ttl=60)
    async def anything(request: fastapi.Request) -> str:
        return request.headers["user"]

    async def serve() -> None:
        async with app.router.lifespan_context(app):
            for path, user in itertools.product(("/async", "/sync"), ("ada", "bob")):
                page = b'{"user":"%s","year":2026}' % user.encode()
                assert await _get(app, path, user=user) == (200, page)
            for user in ("ada", "bob"):
                assert await _get(app, "/request", user=user) == (200, b'"%s"' % user.encode())
            assert (await cache.client.stats()).connections > 0
        assert (await cache.client.stats()).connections == 0

    async def twice() -> None:
        await serve()
        await serve()

    asyncio.run(twice())
    asyncio.run(serve())
    assert [thread is threading.current_thread() for thread in threads] == [True] * 2 + [False] * 2


@pytest.mark.parametrize("url", [None, "", "tier://other:1/fastapi"])
def test_nodes_override_a_url_in_fastapi(url: str | None) -> None:
    from tiercluster.contrib.fastapi import TierclusterCache

    assert "'given:1'" in repr(TierclusterCache("given:1", url=url).client)


def test_endpoints_with_and_without_async_know_of_each_others_invalidations() -> None:
    from tiercluster.contrib.fastapi import TierclusterCache

    cache = TierclusterCache("127.0.0.1:1", timeout=0.01, on_error="miss")
    client, report = cache.client, cache.cached(key="report")(lambda: 1)
    unconfirmed = api_of(client).unconfirmed
    report.invalidate()
    assert asyncio.run(client.stats()).unconfirmed == 1
    unconfirmed.pending.clear()
    del cache, report
    gc.collect()
    assert not unconfirmed.is_closed, "the client is still in use"
