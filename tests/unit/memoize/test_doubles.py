"""The answers of test doubles are not served to the real program."""

from __future__ import annotations

import base64
import binascii
import gc
import inspect
import sqlite3
import subprocess
import sys
from contextlib import closing
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from tiercluster import Client
from tiercluster.memoize.inputs import doubles

PROGRAM = """
import base64, binascii, unittest, tiercluster
@tiercluster.local("cache", timeout=60).cached
def ask(): return base64.b16encode(b"a").decode()
class Test(unittest.TestCase):
    def test(self):
        binascii.hexlify = lambda data: b"FAKE"
        assert ask() == "FAKE" and ask.explain()
"""


@pytest.fixture
def noticed(monkeypatch: pytest.MonkeyPatch) -> None:
    """Undo what conftest.py does for all other tests."""
    monkeypatch.setattr(doubles, "in_place", inspect.unwrap(doubles.in_place))


def ask() -> bytes:
    return base64.b16encode(b"a")


def fake(data: bytes) -> bytes:
    return b"FAKE"


@pytest.mark.usefixtures("noticed")
@pytest.mark.slow_after_first
@pytest.mark.parametrize(
    ("key", "double"),
    [(None, {"return_value": b"FAKE"}), (None, {"new": fake}), ("k", {"new": fake})],
)
def test_a_result_is_a_hit_only_under_its_patch(cache: Client, key: Any, double: Any) -> None:
    cached = cache.cached(ask, key=key)
    with mock.patch("binascii.hexlify", **double):
        assert cached() == b"FAKE"
        assert cached.explain()
    assert not cached.explain()
    assert cached() == b"61"
    assert cached.explain()


@pytest.mark.usefixtures("noticed")
def test_the_patches_of_pytest_count(cache: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    cached = cache.cached(ask)
    with monkeypatch.context() as patch:
        patch.setattr(binascii, "hexlify", fake)
        assert cached() == b"FAKE"
    assert not cached.explain()
    assert cached() == b"61"


@pytest.mark.usefixtures("noticed")
def test_a_mock_is_called_although_the_program_or_another_test_has_a_result(cache: Client) -> None:
    cached = cache.cached(ask)
    assert cached() == b"61"
    for answer in (b"FIRST", b"SECOND"):
        with mock.patch("binascii.hexlify", return_value=answer):
            assert cached() == answer
    assert cached.explain()


@pytest.mark.usefixtures("noticed")
def test_a_mock_is_called_again_once_it_has_another_answer(cache: Client) -> None:
    cached = cache.cached(ask)
    with mock.patch("binascii.hexlify") as hexlify:
        answer = bytearray(b"FIRST")
        hexlify.return_value.upper.return_value = answer
        assert (cached(), cached(), hexlify.call_count) == (b"FIRST", b"FIRST", 1)

        answer[:] = b"SECOND"
        assert cached() == b"SECOND"
        hexlify.side_effect = [b"THIRD"]
        assert (cached(), cached()) == (b"THIRD", b"THIRD")


@pytest.mark.usefixtures("noticed")
def test_a_mock_with_a_spec_is_called_again_once_it_has_another_answer(cache: Client) -> None:
    cached = cache.cached(lambda: base64.b16decode(b"61"))
    with mock.patch("base64._bytes_from_decode_data", autospec=True) as to_bytes:
        to_bytes.return_value = b"62"
        assert (cached(), cached(), to_bytes.call_count) == (b"b", b"b", 1)
        to_bytes.return_value = b"63"
        assert cached() == b"c"


class Fake:
    answer = b"FIRST"

    def __call__(self, data: bytes) -> bytes:
        return self.answer


@pytest.mark.usefixtures("noticed")
@pytest.mark.parametrize("option", ["new", "side_effect"])
@pytest.mark.parametrize("is_closure", [False, True])
def test_a_fake_is_called_again_once_it_has_another_answer(
    cache: Client, option: str, is_closure: bool
) -> None:
    cached = cache.cached(ask)
    server = Fake()
    double: Any = {option: (lambda data: server.answer) if is_closure else server}
    with mock.patch("binascii.hexlify", **double):
        assert cached() == b"FIRST"
        assert cached.explain()
        server.answer = b"SECOND"
        assert cached() == b"SECOND"


@pytest.mark.usefixtures("noticed")
def test_a_fake_may_record_its_calls(cache: Client) -> None:
    cached = cache.cached(ask)
    calls: list[bytes] = []

    def record(data: bytes) -> bytes:
        calls.append(data)
        return b"FAKE"

    with mock.patch("binascii.hexlify", record):
        assert (cached(), cached(), calls) == (b"FAKE", b"FAKE", [b"a"])


@pytest.mark.usefixtures("noticed")
def test_a_mock_inside_an_answer_counts(cache: Client) -> None:
    cached = cache.cached(lambda: base64.b16encode(b"a")[0].real)
    choice = mock.Mock(real=1)
    with mock.patch("binascii.hexlify") as hexlify:
        hexlify.return_value.upper.return_value = [choice]
        assert (cached(), cached(), hexlify.call_count) == (1, 1, 1)
        choice.real = 2
        assert cached() == 2


@pytest.mark.usefixtures("noticed", "lenient")
def test_nothing_is_cached_if_an_answer_cannot_be_hashed(
    cache: Client, caplog: pytest.LogCaptureFixture
) -> None:
    cached = cache.cached(ask)
    with (
        closing(sqlite3.connect(":memory:")) as database,
        mock.patch("binascii.hexlify") as hexlify,
    ):
        hexlify.configure_mock(database=database, return_value=b"FAKE")
        assert (cached(), cached(), hexlify.call_count) == (b"FAKE", b"FAKE", 2)
    assert "the answer of a mock cannot be hashed" in caplog.text


@pytest.mark.parametrize("double", [fake, mock.MagicMock(return_value=b"FAKE")])
@pytest.mark.usefixtures("lenient")  # with a MagicMock, the call runs uncached
def test_a_double_that_the_code_names_is_in_the_key(cache: Client, double: Any) -> None:
    cached = cache.cached(ask)
    assert cached() == b"61"
    with mock.patch("base64.b16encode", double):
        assert cached() == b"FAKE"
    assert cached() == b"61"


@pytest.mark.slow
@pytest.mark.usefixtures("noticed")
def test_the_search_for_patches_is_not_repeated(monkeypatch: pytest.MonkeyPatch) -> None:
    gc.collect()
    found = doubles.in_place()
    monkeypatch.setitem(vars(gc), "get_referrers", None)
    assert doubles.in_place() == found


@pytest.mark.slow
@pytest.mark.parametrize("runner", ["unittest", "pytest"])
def test_a_program_gets_no_result_of_its_tests(runner: str, tmp_path: Path) -> None:
    (tmp_path / "app.py").write_text(PROGRAM)
    subprocess.run([sys.executable, "-m", runner, "app.py"], cwd=tmp_path, check=True)
    (tmp_path / "time_machine.py").touch()  # a library may import such a tool in any program
    real = [sys.executable, "-c", "import app, time_machine; assert app.ask() == '61'"]
    subprocess.run(real, cwd=tmp_path, check=True)
