"""A result whose pickle would hold a credential is not stored."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from types import SimpleNamespace as Box
from typing import Any
from urllib.request import Request

import httpx2
import pydantic
import pytest
import requests
import urllib3

from tests.harness.pickled_results import SECRET, Counted
from tests.harness.process import WAIT_TIMEOUT_S
from tests.harness.served_cluster import ServedCluster
from tiercluster import Client
from tiercluster.common.credentials import Line, format_line

URL = "https://shop.example/prices"
TOKEN = "marker-0123456789abcdef"
HEADERS = {"Authorization": "Bearer marker"}


class Holder:
    def __init__(self, held: object) -> None:
        self.held = held


class Slotted:
    __slots__ = ("_password",)

    def __init__(self) -> None:
        self._password = "marker"


def response(**options: Any) -> requests.Response:
    made = requests.Response()
    made.request = requests.Request("GET", URL, **options).prepare()
    return made


def session(**cookies: str) -> requests.Session:
    made = requests.Session()
    made.cookies.update(cookies)
    return made


def first_visit() -> requests.Response:
    made = response()
    made.headers["Set-Cookie"] = f"PHPSESSID={TOKEN}"
    made.cookies["PHPSESSID"] = TOKEN
    return made


LEAKS: dict[str, Callable[[], object]] = {
    "requests": lambda: response(headers=HEADERS),
    "basic": lambda: response(auth=("me", "marker")),
    "other header": lambda: response(headers={"X-Api-Key": TOKEN}),
    "query": lambda: response(params={"api_key": TOKEN}),
    "httpx": lambda: httpx2.Response(200, request=httpx2.Request("GET", URL, headers=HEADERS)),
    "httpx auth": lambda: httpx2.BasicAuth("me", "marker"),
    "urllib": lambda: Request(URL, headers=HEADERS),
    "urllib3": lambda: urllib3.HTTPHeaderDict(HEADERS),
    "pydantic": lambda: pydantic.SecretStr("marker"),
    "api client": lambda: Box(openai_api_key="marker"),
    "token": lambda: Box(token=TOKEN),
    "login": lambda: Box(auth=("me", "marker")),
    "slots": Slotted,
    "cookie": lambda: response(cookies={"theme": "dark", "sessionid": TOKEN}),
    "httpx cookie": lambda: httpx2.Request("GET", URL, cookies={"connect.sid": TOKEN}),
    "logged in": lambda: session(sessionid=TOKEN),
    "form": lambda: response(data={"password": "marker", "user": "me"}),
    "json": lambda: response(json={"client_secret": "marker"}),
    "no cursor": lambda: Box(pagerduty_api_key=TOKEN),
    "password variable": lambda: ["marker!7#Lm2$"],
    "url variable": lambda: ["postgresql://me:marker@db/orders"],
    "database": lambda: Box(dsn="postgresql://me:marker@db/shop"),
    "variable": lambda: f"--login={TOKEN}9",
    "our client": lambda: Client(credentials=format_line(Line(bytes(32), (bytes(32),)))),
}
HARMLESS: dict[str, Callable[[], object]] = {
    "response": response,
    "our client": Client,
    "vocabulary": lambda: {"authorization": 1, "password": 2, "token": 3},
    "translations": lambda: {"password": "Passwort", "authorization": "Genehmigung erteilt"},
    "tagged words": lambda: [("authorization", "NOUN"), ["secret", "ADJ"]],
    "tokenizer": lambda: Box(token="internationalization", pad_token="<|reserved_special_250|>"),
    "identifiers": lambda: Box(key=TOKEN, cache_key=TOKEN, next_page_token=TOKEN),
    "records": lambda: [{"sample_token": "ca9a282c9e77460f8360f564131a8af5"}],
    "code": lambda: [{"token": "getElementsByTagName"}, {"token": "2024-01-01T10:00:00Z"}],
    "columns": lambda: ["token", "embedding_layer_12"],
    "special token": lambda: Box(pad_token="reserved_special_token_0"),
    "corpus": lambda: [Box(token=text) for text in (TOKEN, *map(str, range(100)))],
    "preferences": lambda: [response(cookies={"_ga": TOKEN}), session(csrftoken=TOKEN)],
    "first visit": first_visit,
    "question": lambda: Box(body='Why does ?a=1&password=x fail, or {"password": "x"}?'),
    "unset": lambda: Box(api_key=None, password=""),
    "manual": lambda: Box(text=f"Send Authorization: Bearer {TOKEN} to ftp://me:pass@host"),
    "settings": lambda: ["postgres", "/etc/keys/account-2026.json", "production-database-2026"],
}


@pytest.fixture(scope="module")
def shared_client(served: ServedCluster) -> Iterator[Client]:
    with Client(served.address, timeout=WAIT_TIMEOUT_S, hmac_key=SECRET) as client:
        yield client


@pytest.fixture(autouse=True)
def _variables(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("SHOP_TOKEN", f"{TOKEN}9")
    monkeypatch.setenv("PGPASSWORD", "marker!7#Lm2$")
    monkeypatch.setenv("DATABASE_URL", "postgresql://me:marker@db/orders")
    monkeypatch.setenv("DB_PASSWORD", "postgres")
    monkeypatch.setenv("CLOUD_CREDENTIALS", "/etc/keys/account-2026.json")
    monkeypatch.setenv("SECRET_NAME", "production-database-2026")


@pytest.mark.parametrize("serializer", [None, "pickle"])
@pytest.mark.parametrize("name", LEAKS)
def test_a_result_with_a_credential_is_returned_but_not_stored(
    cache: Client, name: str, serializer: str | None, caplog: pytest.LogCaptureFixture
) -> None:
    function = Counted(cache, lambda: Holder(LEAKS[name]()), serializer=serializer)
    assert type(function.call()) is type(function.call()) is Holder
    assert not cache.exists("k")
    (warning,) = caplog.messages
    assert "Return only the data" in warning
    assert "marker" not in warning


@pytest.mark.parametrize("name", HARMLESS)
def test_what_only_resembles_one_is_stored(cache: Client, name: str) -> None:
    assert type(Counted(cache, lambda: Holder(HARMLESS[name]())).hit()) is Holder
