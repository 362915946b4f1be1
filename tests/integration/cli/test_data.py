"""The data path by hand: exact bytes, misses, and times to live."""

from __future__ import annotations

import os
import re
from types import SimpleNamespace
from typing import Any

import numpy
import pytest

from tests.chaos.fuzz.value_classes import ByIdentity
from tests.chaos.fuzz.value_grammar import named, stored
from tests.harness.persistence import persistence
from tests.harness.samples import noise
from tests.harness.served_cluster import ServedCluster
from tiercluster import Client
from tiercluster.cluster.protocol.messages import Kind
from tiercluster.values.converter import MAX_CONTAINERS
from tiercluster.values.encodings import Encoding
from tiercluster.values.limits import MAX_VALUE_BYTES
from tiercluster.values.serialization import ValueCodec

from .conftest import Run
from .staged import store_nothing


def everything(client: Client) -> dict[str, Any]:
    return client.get_many(client.scan())


def test_get_prints_the_value_with_a_newline(run: Run, client: Client) -> None:
    assert run("set", "greeting", "hello", "--ttl", "60").out == ""
    assert 30 < client.ttl("greeting") <= 60
    assert run("get", "greeting").out == "hello\n"


@pytest.mark.parametrize("tags", [(), ("t",)])
def test_get_reads_a_value_that_is_not_bytes_once(
    run: Run, client: Client, served: ServedCluster, tags: tuple[str, ...]
) -> None:
    client.set("k", {"a": 1}, tags=tags)
    before = len(served["n1"].asked(Kind.GET, Kind.PEEK))
    assert run("get", "k").json == {"a": 1}
    assert len(served["n1"].asked(Kind.GET, Kind.PEEK)) == before + 1 + len(tags)


@pytest.mark.parametrize(
    ("encoded", "shown"),
    [
        ((b'"\\ud800"', Encoding.JSON), "\\ud800"),
        (stored(named("numpy.datetime64", "'<M8'", b"\5" * 8)), "numpy.datetime64"),
        ((b"\x81" * (MAX_CONTAINERS - 1) + b"\1", Encoding.CBOR), "[[1]]"),
    ],
    ids=["half a surrogate pair", "a time without a unit", "the deepest list"],
)
def test_get_prints_what_python_cannot(
    run: Run, client: Client, monkeypatch: pytest.MonkeyPatch, encoded: Any, shown: str
) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(ValueCodec, "encode", lambda *_: encoded)
        client.set("k", None)
    for ran in (run("get", "k"), run("get", "k", "--json")):
        assert (ran.code, ran.err) == (0, "")
        assert shown in ran.out


def test_a_value_is_text_even_if_it_looks_like_a_number(run: Run, client: Client) -> None:
    run("set", "n", "42")
    assert everything(client) == {"n": "42"}


def test_stdin_and_stdout_carry_bytes_exactly(run: Run, client: Client) -> None:
    content = bytes(range(256)) + b"\n\n"
    assert run("set", "blob", "-", stdin=content).code == 0
    assert client.get("blob") == content
    assert run("get", "blob", "-").raw == content


@pytest.mark.slow
def test_a_large_value_is_streamed_in_and_out(run: Run, client: Client) -> None:
    content = bytes(range(251)) * (MAX_VALUE_BYTES // 200)
    assert run("set", "blob", "-", "--ttl", "60", stdin=content).code == 0
    assert 30 < client.ttl("blob") <= 60
    ran = run("get", "blob", "-")
    assert (ran.raw == content, ran.err) == (True, "")


@pytest.mark.slow
def test_a_terminal_is_shown_the_progress_of_a_large_value(
    run: Run, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    client.set("blob", bytes(10 * 2**20))
    terminal = SimpleNamespace(isatty=lambda: True)
    pipe = SimpleNamespace(isatty=lambda: False)
    monkeypatch.setattr("tiercluster.cli.data.sys", SimpleNamespace(stderr=terminal, stdout=pipe))
    assert f"\r[{'#' * 20}{'-' * 20}] 5 of 10 MiB\r" in run("get", "blob", "-").err


def test_more_stdin_than_the_cluster_holds_is_refused(
    run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tiercluster.cluster.large.upload.DISK_SHARE", 0.001)
    ran = run("set", "blob", "-", stdin=noise(1, MAX_VALUE_BYTES + 1))
    assert ran.code == 2
    assert "give its nodes a larger --cold" in ran.err


def test_an_argument_that_is_no_text_is_stored_as_bytes(run: Run, client: Client) -> None:
    assert run("set", "b", os.fsdecode(b"\xff")).code == 0
    assert everything(client) == {"b": b"\xff"}


def test_text_from_stdin_is_stored_as_text(run: Run, client: Client) -> None:
    run("set", "t", "-", stdin="grüße\n".encode())
    assert everything(client) == {"t": "grüße\n"}
    assert run("get", "t", "-").raw == "grüße\n".encode()


def test_a_miss_exits_1_with_nothing_on_stdout(run: Run) -> None:
    ran = run("get", "nothing")
    assert (ran.code, ran.out, ran.err) == (1, "", "error: nothing not found\n")


def test_a_stored_none_is_no_miss(run: Run, client: Client) -> None:
    client.set("none", None)
    assert (run("get", "none").out, run("get", "none").code) == ("null\n", 0)


@pytest.mark.parametrize(
    ("value", "shown"),
    [
        ("text", "text"),
        (7, 7),
        ({"a": [1, b"\xff"]}, {"a": [1, {"base64": "/w=="}]}),
        (b"\xff", {"base64": "/w=="}),
    ],
)
def test_get_json_includes_the_metadata(
    run: Run, client: Client, value: object, shown: object
) -> None:
    client.set("k", value)
    assert run("get", "k", "--json").json == {
        "key": "k",
        "value": shown,
        "version": client.gets("k").version,
        "ttl": None,
        "tier": "hot",
        "node": "n1",
        "degraded": False,
    }


def test_get_names_arrays_and_objects_without_printing_what_is_in_them(
    run: Run, client: Client
) -> None:
    empty = numpy.zeros((9, 9, 0))
    client.set("k", {(ByIdentity(empty), 1): [empty, numpy.int8(3), range(9)]})
    shown = ["<numpy.ndarray of shape (9, 9, 0)>", "3", "range(0, 9)"]
    assert run("get", "k").json == {'["<ByIdentity>", 1]': shown}


def test_set_exits_1_if_no_tier_takes_the_value(
    run: Run, served: ServedCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(served["n1"].scripts, Kind.STORE, store_nothing)
    ran = run("set", "k", "v")
    assert ran.code == 1
    assert "not stored" in ran.err


def test_deleting_a_missing_key_exits_4(run: Run, client: Client) -> None:
    client.set("k", "v")
    assert run("delete", "k").code == 0
    assert run("delete", "k").code == 4


def test_ttl_prints_seconds_or_never_and_exits_4_for_a_missing_key(
    run: Run, client: Client
) -> None:
    run("set", "short", "1", "--ttl", "10m")
    run("set", "long", "1")
    assert re.fullmatch(r"(5[7-9]\d|600)\.\d{3}\n", run("ttl", "short").out)
    assert run("ttl", "long").out == "never\n"
    assert run("ttl", "long", "--json").json == {"key": "long", "ttl": None}
    assert run("ttl", "nothing").code == 4


def test_incr_begins_at_0_and_prints_the_new_value(run: Run, client: Client) -> None:
    assert run("incr", "visits", "--ttl", "1h").out == "1\n"
    assert run("incr", "visits", "--by", "-3").out == "-2\n"
    assert 3570 < client.ttl("visits") <= 3600
    assert run("incr", "visits", "--by", str(2**63)).code == 2


def test_scan_prints_the_keys_with_a_prefix(run: Run, client: Client) -> None:
    client.set_many({"a:1": 1, "b": 2, "a:\u00fc": 3, "a:3": 4})
    assert sorted(run("scan").out.splitlines()) == ["a:1", "a:3", "a:\u00fc", "b"]
    listed = run("scan", "a:", "--json").lines
    assert sorted(listed) == ["a:1", "a:3", "a:\u00fc"]
    assert run("scan", "a:", "--limit", "2", "--json").lines == listed[:2]


def test_a_scan_that_finds_nothing_points_to_the_other_namespaces(run: Run, client: Client) -> None:
    ran = run("scan")
    assert (ran.code, ran.out, "`tiercluster namespaces`" in ran.err) == (0, "", True)
    client.set("a", 1)
    assert run("scan").err == ""


def test_ping_says_how_long_it_took(
    run: Run, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(client, "ping", lambda: 0.0005)
    assert run("ping").out == "0.50 ms\n"
    assert run("ping", "--json").json == {"seconds": 0.0005}


def test_set_makes_a_value_persistent_on_request(run: Run, client: Client) -> None:
    run("set", "a", "1", "--persist")
    run("set", "b", "1")
    assert persistence(client, "a", "b") == [True, False]


def test_an_error_quotes_no_control_characters_of_a_value(
    run: Run, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ValueCodec, "encode", lambda *_: stored(named("\x1b]0;title\a:Name")))
    client.set("k", None)
    assert "\\x1b]0;title\\x07:Name is not loaded" in run("get", "k").err


def test_scan_sends_control_characters_to_a_script_but_not_to_a_terminal(
    run: Run, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    client.set("a\x1b[2J", 1)
    assert run("scan").out == "a\x1b[2J\n"
    terminal = SimpleNamespace(isatty=lambda: True)
    monkeypatch.setattr("tiercluster.cli.data.sys", SimpleNamespace(stdout=terminal))
    assert run("scan").out == "a\\x1b[2J\n"
