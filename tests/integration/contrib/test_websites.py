"""The examples, each started by the command that it documents."""

from __future__ import annotations

import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from urllib.error import HTTPError
from urllib.request import Request, urlopen

import pytest

from tests import ROOT
from tests.harness.cluster import wait_until
from tests.harness.pages import left_to
from tests.harness.ports import free_ports
from tests.harness.process import WAIT_TIMEOUT_S, environment, python_output

BIN = Path(sys.executable).parent
ON_THE_PAGE = "test_the_flask_example_makes_a_report_once"  # for both commands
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
    """The command of docs/integrations/frameworks.md, with an argument for a free port."""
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
