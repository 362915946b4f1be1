"""What the backends see when signing begins, beside processes that do not sign yet."""

from __future__ import annotations

import os
import pickle
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest

from tests.harness.pages import left_to
from tests.harness.process import WAIT_TIMEOUT_S
from tiercluster import Client, export_archive, import_archive
from tiercluster.contrib.migration import sign_stored_values
from tiercluster.contrib.settings import client_for_bytes, connect
from tiercluster.contrib.signing import AppendingCodec, SignedCodec
from tiercluster.errors import SerializationError

pytest.importorskip("django")
pytest.importorskip("cachelib")

SECRET = "a secret of the application"
LARGE = os.urandom(9 * 2**20)
VALUES = {
    "session": {"user": 7},
    "bytes": b"plain",
    "empty": b"",
    "pickled": pickle.dumps("by the application"),
    "large": LARGE,
    "counter": 41,
}

Backend = Callable[..., Any]


@pytest.fixture
def closing() -> Iterator[ExitStack]:
    with ExitStack() as stack:
        yield stack


@pytest.fixture
def url(nodes: str, namespace: str) -> str:
    return f"tier://{nodes}/{namespace}?timeout={WAIT_TIMEOUT_S}"


@pytest.fixture
def django(url: str, closing: ExitStack) -> Backend:
    from django.conf import LazySettings, settings

    from tiercluster.contrib.django import TierclusterCache

    def connect_until_the_end(arguments: dict[str, Any]) -> Client:
        return closing.enter_context(connect(arguments))

    def make(*, signs: bool, **options: Any) -> Any:
        project = LazySettings()
        project.configure(SECRET_KEY=SECRET if signs else "")
        with (
            patch("tiercluster.contrib.django.settings", project),
            patch("tiercluster.contrib.django.connect", connect_until_the_end),
        ):
            return TierclusterCache(url, {"OPTIONS": options})

    if not settings.configured:
        settings.configure()
    return make


@pytest.fixture
def cachelib(url: str, tmp_path: Path, closing: ExitStack) -> Backend:
    from tiercluster.contrib.cachelib import TierclusterCache

    def make(*, signs: bool) -> Any:
        # The test's node has no keys, so the directory gives nothing but its secret.
        with patch("tiercluster.client.cluster.load_client_keys", return_value=None):
            cache = TierclusterCache(url=url, credentials=tmp_path if signs else "")
        closing.enter_context(cache.client)
        return cache

    (tmp_path / "hmac_key").write_text(SECRET)
    return make


@pytest.fixture(params=["django", "cachelib"])
def backend(request: pytest.FixtureRequest) -> Backend:
    make: Backend = request.getfixturevalue(request.param)
    return make


@pytest.fixture
def plain(url: str) -> Iterator[Client]:
    with Client.from_url(url) as client:
        yield client


def test_a_process_without_the_secret_reads_signed_values_and_can_delete_them(
    backend: Backend,
) -> None:
    old, new = backend(signs=False), backend(signs=True)
    for key, value in VALUES.items():
        new.set(key, value)
        assert old.get(key) == new.get(key) == value
        old.delete(key)
        assert new.get(key) is None


def test_unsigned_values_miss_until_they_are_signed(backend: Backend) -> None:
    old, new = backend(signs=False), backend(signs=True)
    old.set_many(VALUES)
    assert [key for key in VALUES if new.get(key) is not None] == ["counter"]

    assert [sign_stored_values(new.client) for _ in range(2)] == [len(VALUES) - 1, 0]
    for cache in (old, new):
        assert {key: cache.get(key) for key in VALUES} == VALUES


def test_the_guide_keeps_the_values_of_django(
    django: Backend, capsys: pytest.CaptureFixture[str]
) -> None:
    (code,) = left_to("test_the_guide_keeps_the_values_of_django")
    old, new = django(signs=False, persist=True), django(signs=True)
    old.set("cart", ["tea"], 3600, tags=["user"])
    with patch("django.core.cache.cache", new):
        exec(code, {})  # noqa: S102 - the guide's own code

    assert capsys.readouterr().out == "1\n"
    assert new.get("cart") == ["tea"]
    assert 3000 < new.ttl("cart") <= 3600
    old.client.invalidate_tag("user")
    assert new.get("cart") is None


def test_arrays_stay_readable_for_both(django: Backend) -> None:
    old, new = django(signs=False), django(signs=True)
    content = LARGE[: 2**20]
    old.set("before", pickle.PickleBuffer(content))
    new.set("after", pickle.PickleBuffer(content))
    assert sign_stored_values(new.client) == 1
    assert all(cache.get(key) == content for cache in (old, new) for key in ("before", "after"))


def test_a_session_that_ends_while_it_is_being_signed_does_not_come_back(django: Backend) -> None:
    old, new = django(signs=False), django(signs=True)
    old.set("session", {"user": 7})

    def log_out(*_: object) -> bool:
        return bool(old.delete("session"))

    with patch.object(SignedCodec, "needs_signature", log_out):
        assert sign_stored_values(new.client) == 0
    assert new.get("session") is None


def test_django_leaves_values_unsigned_if_it_loads_no_pickles(django: Backend) -> None:
    django(signs=False, serializer="json").set("cart", ["tea"])
    assert django(signs=True, serializer="json").get("cart") == ["tea"]


def test_a_plain_client_signs_for_a_backend_but_leaves_other_values(
    nodes: str, plain: Client
) -> None:
    with pytest.raises(ValueError, match="no secret to sign with"):
        sign_stored_values(plain)

    assert plain.cached(lambda: "result")() == "result"
    plain.set_many({"files/a": b"content", "mine": [1]})
    with Client(nodes, namespace=plain.namespace, hmac_key=SECRET, timeout=60) as client:
        assert sign_stored_values(client, prefix="files/") == 1
        assert client_for_bytes(client, {}, "").get("files/a") == b"content"
        assert plain.get("mine") == [1]
        with pytest.raises(SerializationError, match="backend whose secret is needed"):
            plain.get("files/a")
        assert sign_stored_values(client) == 1


@pytest.mark.parametrize("codec", [SignedCodec, AppendingCodec])
def test_a_restore_accepts_the_values_that_were_signed_with_its_secret(
    codec: type[SignedCodec], nodes: str, plain: Client, tmp_path: Path
) -> None:
    options: dict[str, Any] = {"namespace": plain.namespace, "timeout": WAIT_TIMEOUT_S}
    signing: Any = codec(SECRET, "pickle")
    values = VALUES | {"compressed": b"a" * 9 * 2**20}
    with (
        Client(nodes, serializer=signing, **options) as backend,
        Client(nodes, serializer="pickle", **options) as stranger,
        Client(nodes, hmac_key=SECRET, **options) as operator,
    ):
        backend.set_many(values)
        stranger.set("planted", {"by": "a stranger"})
        export_archive(operator, tmp_path / "backup.zip")
        operator.clear()

        restored = import_archive(operator, tmp_path / "backup.zip")
        assert (restored.imported, restored.untrusted) == (len(values), 1)
        assert backend.get_many(values) == values
