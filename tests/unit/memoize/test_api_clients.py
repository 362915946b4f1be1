"""The settings of an API client count; its connections and the program's secrets do not."""

from __future__ import annotations

import threading
import uuid
from collections.abc import Callable, Iterator
from functools import cached_property
from http.server import BaseHTTPRequestHandler, HTTPServer
from typing import Any

import pydantic
import pytest

from tests.harness.projects import Project, fill
from tiercluster.memoize.hashing import clients, secrets
from tiercluster.memoize.hashing.fingerprints import only_logs_or_schedules
from tiercluster.memoize.hashing.states import state_of
from tiercluster.memoize.pickles import pickling

pytestmark = pytest.mark.slow

Log = pytest.LogCaptureFixture
Start = Callable[..., Any]

PROGRAM = """
    import functools, os, sqlite3, threading, time, httpx2, openai, redis, requests
    from caches import RUNS, cache

    KEY = os.environ["OPENAI_API_KEY"]

    def session(**headers):
        made = requests.Session()
        made.headers.update(headers)
        return made

    class Wrapper:
        def __init__(self, model):
            self.model = model
            self.api_key = os.environ["OPENAI_API_KEY"]
            self.lock = threading.Lock()
            self.client = openai.OpenAI()

    $definitions

    @cache.cached($options)
    def f(x=0):
        RUNS.append(x)
        $body
"""
ANY_KEY = "untracked=['secret:*']"
CLIENTS = (
    "openai.OpenAI(base_url='http://SETTING')",
    "openai.AsyncOpenAI(default_headers={'X-Beta': 'SETTING'}).chat",
    "httpx2.Client(params={'v': 'SETTING'}, headers={'Authorization': f'Bearer {KEY}'})",
    "httpx2.Client(transport=httpx2.MockTransport(lambda request: 'SETTING'))",
    "httpx2.Client(cookies={'language': 'SETTING'})",
    "session(Language='SETTING', Authorization=KEY)",
    "Wrapper('SETTING')",
)


@pytest.fixture
def start(project: Project, monkeypatch: pytest.MonkeyPatch) -> Start:
    """Return a function that loads the program as a new process would, with a new API key."""

    def load(definitions: str, body: str = "return 1", options: str = "", **variables: str) -> Any:
        monkeypatch.setattr(secrets, "_firsts", {})
        for name, value in ({"OPENAI_API_KEY": f"sk-{uuid.uuid4()}"} | variables).items():
            monkeypatch.setenv(name, value)
        return project.load(PROGRAM, definitions=definitions, body=body, options=options)

    return load


class SetsCookie(BaseHTTPRequestHandler):
    """Sets a random cookie, whose name is the path."""

    def do_GET(self) -> None:
        self.send_response_only(204)
        self.send_header("Set-Cookie", f"{self.path[1:]}={uuid.uuid4()}")
        self.end_headers()


@pytest.fixture(scope="module")
def url() -> Iterator[str]:
    with HTTPServer(("127.0.0.1", 0), SetsCookie) as server:
        thread = threading.Thread(target=server.serve_forever)
        thread.start()
        yield f"http://127.0.0.1:{server.server_port}"
        server.shutdown()
        thread.join()


def runs(app: Any, *arguments: Any) -> int:
    for argument in arguments or (0,):
        app.f(argument)
    return len(app.RUNS)


@pytest.mark.parametrize("client", CLIENTS)
@pytest.mark.parametrize("place", ["global", "argument"])
def test_a_setting_counts_and_a_declared_key_or_a_proxy_does_not(
    start: Start, caplog: Log, client: str, place: str
) -> None:
    body = "return bool(C)" if place == "global" else "return 1"
    for setting, proxy, expected in (("a", "", 1), ("a", "http://proxy", 0), ("b", "", 1)):
        app = start(f"C = {client.replace('SETTING', setting)}", body, ANY_KEY, https_proxy=proxy)
        assert runs(app, 0 if place == "global" else app.C) == expected
    assert not caplog.messages


def test_a_key_that_is_not_from_the_environment_counts(start: Start) -> None:
    for key, expected in (("sk-1", 1), ("sk-2", 1), ("sk-1", 0)):
        app = start(f"C = openai.OpenAI(api_key={key!r})", "return bool(C)")
        assert runs(app) == expected
    app.C.api_key = "sk-of-a-tenant"
    assert runs(app) == 1
    app.C.base_url = "http://other"
    assert runs(app) == 2
    completions = app.C.chat.completions
    assert runs(app) == 2
    completions.create = app.session
    assert runs(app) == 3


@pytest.mark.parametrize(
    "client",
    [
        "openai.OpenAI(api_key=USER)",
        "session(Authorization=USER)",
        "httpx2.Client(auth=('me', USER))",
        "httpx2.Client(cookies={'who': USER})",
        "openai.OpenAI(http_client=httpx2.Client(cookies={'who': USER}))",
        "KEY",
    ],
)
def test_users_share_no_results_even_as_the_first_of_a_process(start: Start, client: str) -> None:
    definitions = """
        USER = "$user"
        C = $client
    """
    for user in ("ann-1", "bob-2"):
        app = start(fill(definitions, user=user, client=client))
        assert runs(app, app.C, app.C) == 1


@pytest.mark.parametrize("body", ["return bool(C)", "return bool(KEY)", "return 1"])
def test_another_key_is_a_miss_that_says_why(start: Start, caplog: Log, body: str) -> None:
    for _ in range(2):
        app = start("C = openai.OpenAI()", body)
        assert runs(app, app.openai.OpenAI() if body == "return 1" else 0) == 1
    assert "api_key" in caplog.text.lower()


def test_a_second_secret_in_one_variable_counts(
    start: Start, monkeypatch: pytest.MonkeyPatch
) -> None:
    app = start("")
    assert runs(app, app.openai.OpenAI()) == 1
    monkeypatch.setenv("OPENAI_API_KEY", "sk-of-bob")
    assert runs(app, app.openai.OpenAI()) == 2


@pytest.mark.parametrize("value", ["KEY", "{'Authorization': 'Bearer ' + KEY}"])
def test_a_secret_in_a_global_can_be_declared(start: Start, value: str) -> None:
    assert [runs(start(f"G = {value}", "return len(G)", ANY_KEY)) for _ in range(2)] == [1, 0]


@pytest.mark.parametrize("name", ["SORT_KEY", "PAD_TOKEN", "MASK_TOKEN", "SECRET_NAME"])
def test_a_setting_with_the_name_of_a_secret_counts(start: Start, name: str) -> None:
    for value in ("<a>", "<b>", "CustomerLifetimeValue", "CustomerAcquisitionCost"):
        app = start(f"{name} = os.environ[{name!r}]", f"return {name}", **{name: value})
        assert app.f() == value


@pytest.mark.parametrize(
    "definitions",
    [
        "C = sqlite3.connect(':memory:'); C.close()",
        "C = redis.Redis()",
        "C = session(); C.pool = sqlite3.connect(':memory:'); C.pool.close()",
    ],
)
@pytest.mark.usefixtures("lenient")
def test_a_database_warns_even_inside_a_client(start: Start, caplog: Log, definitions: str) -> None:
    start(definitions, "return bool(C)").f()
    assert "the global app.C" in caplog.text


@pytest.mark.parametrize("client", ["session()", "httpx2.Client()"])
def test_only_cookies_from_outside_a_run_count(start: Start, url: str, client: str) -> None:
    app = start(f"C, D = {client}, {client}", f"return x.get('{url}/who').status_code")
    with app.C, app.D:
        assert runs(app, app.C, app.C, app.D) == 1
        app.C.get(f"{url}/who")
        app.D.get(f"{url}/who")
        assert runs(app, app.C, app.D, app.C, app.D) == 3


def test_a_run_hides_the_cookies_of_only_its_own_clients_from_overlapping_calls(
    start: Start, url: str
) -> None:
    app = start("""
        C, D = session(), session()

        @cache.cached(ignore=["job"])
        def g(client, job=None):
            job()
    """)
    before = app.g.key_for(app.D)

    def meanwhile() -> None:
        for client in (app.C, app.D):
            client.get(f"{url}/who")
        assert app.g.key_for(app.C) == before != app.g.key_for(app.D)
        app.C.cookies["language"] = "de"
        assert app.g.key_for(app.C) != before

    app.g(app.C, meanwhile)


def test_a_login_during_a_run_is_a_change(start: Start, url: str) -> None:
    app = start("", f"return x.get('{url}/sessionid').status_code")
    assert runs(app, app.session(), app.session()) == 2


GETTERS = {
    "a new client": "def get(): return openai.OpenAI()",
    "a memoized client": """
        @functools.cache
        def get(): return openai.OpenAI()
    """,
    "a global": """
        C = None
        def get():
            global C
            C = C or openai.OpenAI()
            return C
    """,
}


@pytest.mark.parametrize("getter", GETTERS)
def test_the_variables_of_a_client_count_for_all_calls_that_use_the_client(
    start: Start, caplog: Log, getter: str
) -> None:
    for host, expected in (("a", 2), ("a", 0), ("b", 2)):
        variables = {"OPENAI_BASE_URL": f"http://{host}", "https_proxy": f"http://p{expected}"}
        app = start(GETTERS[getter], "return get().base_url.host", ANY_KEY, **variables)
        assert (app.f(1), app.f(2), len(app.RUNS)) == (host, host, expected)
    assert "app.C" not in caplog.text


def test_the_endpoint_in_a_library_counts(start: Start, monkeypatch: pytest.MonkeyPatch) -> None:
    app = start("", "return getattr(openai, 'base_url')")
    for endpoint in (None, "http://a", "http://b"):
        monkeypatch.setattr(app.openai, "base_url", endpoint)
        assert app.f() == endpoint


def test_the_key_in_a_library_counts(start: Start, monkeypatch: pytest.MonkeyPatch) -> None:
    app = start("", "return bool(openai)")
    for key, expected in ((None, 1), (app.KEY, 1), ("sk-ann", 2), ("sk-bob", 3)):
        monkeypatch.setattr(app.openai, "api_key", key)
        assert runs(app) == expected


@pytest.mark.parametrize("name", ["OPENAI_PROJECT_ID", "OPENAI_ORG_ID"])
def test_the_project_of_a_client_counts(start: Start, name: str) -> None:
    for value in "ab":
        assert runs(start("", "return bool(openai.OpenAI())", **{name: value})) == 1


@pytest.mark.parametrize(
    ("name", "value"),
    [("X_AUTH", "mode-2"), ("TENANT_KEY", "A1234567890123456789"), ("DB_PASSWORD", "my_app")],
)
def test_a_variable_that_equals_a_setting_changes_no_key(
    start: Start, name: str, value: str
) -> None:
    assert runs(start(f"G = {value!r}", "return G")) == 1
    assert runs(start(f"G = {value!r}", "return G", **{name: value})) == 0


@pytest.mark.parametrize(("cookie", "expected"), [("who", 2), ("__cf_bm", 1)])
def test_a_received_cookie_counts_for_other_functions_unless_it_only_routes(
    start: Start, url: str, cookie: str, expected: int
) -> None:
    app = start(f"""
        @cache.cached
        def g(user):
            client = session()
            client.get("{url}/{cookie}")
            f(client)
    """)
    app.g("ann")
    app.g("bob")
    assert len(app.RUNS) == expected


@pytest.mark.parametrize("place", ["global", "argument"])
def test_explain_says_that_a_result_from_a_client_never_expires(start: Start, place: str) -> None:
    app = start("C = None", "return bool(C)")
    client = made("Client", headers={})
    app.C = client if place == "global" else None
    argument = client if place == "argument" else 0
    assert runs(app, argument, argument) == 1
    assert "used the network, and never expires" in str(app.f.explain(argument))


@pytest.mark.usefixtures("lenient")
def test_a_client_whose_credentials_renew_themselves_has_no_key(start: Start, caplog: Log) -> None:
    app = start("C = None", "return bool(C)")
    app.C = made("Client", headers={}, credentials=made("Provider", refresh=len))
    assert runs(app, 0, 0) == 2
    assert "cannot tell which account it uses" in caplog.text


def test_a_preview_hides_a_secret_under_any_name(start: Start) -> None:
    secret = "q" * secrets.MIN_EMBEDDED_CHARS
    app = start("", WEATHER_API_KEY=secret, DB_PASSWORD="z")
    runs(app, f"id/{secret}", "z", "zoo")
    assert sorted(result.arguments for result in app.f.results()) == ["x='zoo'", "x=***", "x=***"]


METER = """
    class Meter:
        def __init__(self, model, used):
            self.model = model
            self.used = used

        def ask(self):
            self.used += 1
            return self.model

        def __enter__(self): time.sleep(0 * self.used)
        def __exit__(self, *error): self.used += 1

    M = Meter("$model", $used)
"""


@pytest.mark.parametrize("name", ["x", "M"])
def test_the_warning_about_a_counter_names_a_remedy_that_works(
    start: Start, caplog: Log, name: str
) -> None:
    def run(model: str, used: int, options: str) -> int:
        app = start(fill(METER, model=model, used=used), f"return {name}.ask()", options)
        return runs(app, app.M if name == "x" else 0)

    remedy = "untracked=['Meter.used']"
    run("a", 0, "")
    assert remedy in caplog.text
    caplog.clear()
    assert [run("a", 0, remedy), run("a", 5, remedy), run("b", 5, remedy)] == [1, 0, 1]
    assert "change" not in caplog.text


def test_a_context_manager_may_keep_books(start: Start, caplog: Log) -> None:
    for used, expected in ((0, 1), (5, 0)):
        assert runs(start(fill(METER, model="a", used=used), "with M: return 1")) == expected
    assert not caplog.text


BOOKS = """
    class Books:
        def __init__(self, total, step):
            self.total = total
            self.step = step
            self.lock = threading.Lock()

        def note(self, row, put):
            with self.lock:
                self.count()
            $leak

        def count(self):
            self.total += max(self.step, time.time() * 0)

    B = Books($total, $step)
"""


def start_with_books(start: Start, total: int, step: int = 1, leak: str = "") -> Any:
    body = """
        row = [0]
        return B.note(row, row.append), row
    """
    return start(fill(BOOKS, total=total, step=step, leak=leak), body)


def test_a_tally_does_not_count_and_the_rest_of_its_object_does(start: Start, caplog: Log) -> None:
    for total, step, expected in ((0, 1, 2), (5, 1, 0), (5, 2, 2)):
        assert runs(start_with_books(start, total, step), 1, 2) == expected
    assert "app.B" not in caplog.text


@pytest.mark.parametrize(
    "leak",
    [
        "return self.total",
        "return self.total or None",
        "row[0] = self.total",
        "row.append(self.total)",
        "row += [self.total]",
        "put(self.total)",
        "[put(self.total) for _ in 'a']",
    ],
)
def test_a_tally_counts_if_the_caller_can_see_its_value(start: Start, leak: str) -> None:
    first, second = (start_with_books(start, total, leak=leak).f() for total in (0, 5))
    assert first != second


def test_a_limiter_and_a_private_cache_of_a_library_do_not_count() -> None:
    class RateLimiter:
        __module__ = "pytest"
        acquire = None

    class Model(pydantic.BaseModel):
        __module__ = "pytest"

        @cached_property
        def _serialized(self) -> str:
            return "text"

    model = Model()
    assert hasattr(model, "_serialized")
    assert state_of(model) == state_of(Model())
    assert only_logs_or_schedules(RateLimiter)


def test_an_object_of_a_generic_model_is_pickled(start: Start) -> None:
    generic = start("").openai.types.chat.ParsedChatCompletionMessage
    message = generic[int](role="assistant", parsed=1)
    assert pickling.load(pickling.dump(message, check_for_losses=True).stream, ()) == message


def test_beyond_the_limit_of_variables_all_credentials_count(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(secrets, "_firsts", {})
    assert all(secrets.is_first(str(name), "key") for name in range(secrets.MAX_VARIABLES))
    assert not secrets.is_first("another", "key")


def made(name: str, **held: Any) -> Any:
    """Return an object of a library that is not about HTTP."""
    part = type(name, (), {"__module__": "pytest"})()
    vars(part).update(held)
    return part


def test_a_native_object_is_found_in_the_private_parts_of_a_client() -> None:
    native = threading.local()
    client = made("Client", _part=made("Part", _inner=made("Part", _all=[native])))
    assert clients.Settings(client).external_objects == [native]


def test_headers_are_found_only_to_a_limited_depth() -> None:
    client = made("Part", headers={})
    for _ in range(clients.MAX_DEPTH):
        assert clients.holds_headers(client)
        client = made("Client", part=client)
    assert not clients.holds_headers(client)


@pytest.mark.parametrize(("excess", "expected"), [(0, 2), (1, 1)])
def test_only_a_small_private_dict_of_a_part_counts(excess: int, expected: int) -> None:
    tables = (dict.fromkeys(range(clients.MAX_OPTIONS + excess), value) for value in "ab")
    both = (made("Client", part=made("Part", _options=table)) for table in tables)
    assert len({clients.Settings(client).digest for client in both}) == expected
