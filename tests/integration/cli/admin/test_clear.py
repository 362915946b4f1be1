"""`tiercluster clear` asks before it deletes on a cluster, and exits with 0 only if all is gone."""

from __future__ import annotations

from math import inf
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from click.testing import CliRunner

from tests.integration.cli.conftest import Run
from tiercluster import Client, local
from tiercluster.cli.admin import clear
from tiercluster.cli.exit_codes import Code
from tiercluster.cli.main import cli
from tiercluster.client.setup import api_of, runner_of
from tiercluster.cluster.session.operations import DeletePrefixOp
from tiercluster.cluster.session.pool import Pool
from tiercluster.errors import DeadlineExceeded, Unavailable
from tiercluster.memoize.catalog.entries import api_for
from tiercluster.operations.operations import Operation
from tiercluster.procedures import scans
from tiercluster.values.keys import CATALOG, scope_prefix


def report(year: int) -> int:
    return year


def test_at_a_terminal_it_asks_before_it_clears_a_function(
    run: Run, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(clear, "sys", SimpleNamespace(stdin=SimpleNamespace(isatty=lambda: True)))
    client.cached(report)(2026)
    words = "clear", "report", "--namespace", client.namespace
    ran = run(*words, stdin=b"n\n")
    assert f"report in {client.namespace} at 127.0.0.1:7701?" in ran.err
    assert len([*client.scan()]) == 1
    assert run(*words, "--yes").err == "entries deleted: 1\n"


def keys_in(client: Client, namespace: bytes, prefix: str = "") -> list[bytes]:
    api = api_for(api_of(client), namespace)
    return list(runner_of(client)(scans.all_keys(api, prefix)))


def records_of(client: Client) -> list[bytes]:
    return keys_in(client, CATALOG, scope_prefix(client.namespace.encode()))


def test_a_clear_that_outlasts_one_timeout_deletes_and_counts_everything(
    run: Run, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    is_late = False

    def counted_late(self: Pool, operation: Operation, timeout: float) -> None:
        nonlocal is_late
        if is_late and operation.until < inf:
            raise DeadlineExceeded("the time for the whole call is over")
        call(self, operation, timeout)
        is_late = is_late or isinstance(operation, DeletePrefixOp)

    call = Pool.call
    list(map(client.cached(report), range(5)))
    with monkeypatch.context() as patch:
        patch.setattr(Pool, "call", counted_late)
        ran = run("clear", "--namespace", client.namespace)
    assert (ran.code, ran.err, records_of(client)) == (0, "entries deleted: 5\n", [])


@pytest.mark.parametrize("words", [[], ["report"]])
def test_it_fails_if_the_records_stay(
    run: Run, client: Client, monkeypatch: pytest.MonkeyPatch, words: list[str]
) -> None:
    def refusing(self: Pool, operation: Any, timeout: float) -> None:
        if isinstance(operation, DeletePrefixOp) and "functions" in repr(operation.fields):
            raise Unavailable("not now")
        call(self, operation, timeout)

    call = Pool.call
    client.cached(report)(2026)
    monkeypatch.setattr(Pool, "call", refusing)
    assert run("clear", *words, "--namespace", client.namespace).code == Code.UNREACHABLE


def test_tags_go_with_their_namespace(run: Run, client: Client) -> None:
    client.set("k", 1, tags=["t"])
    assert run("clear", "--namespace", client.namespace).err == "entries deleted: 1\n"
    assert keys_in(client, api_of(client).space.tags().name) == []


def test_all_finds_a_local_namespace_of_which_only_tags_are_left(tmp_path: Path) -> None:
    with local(tmp_path / "cache", namespace="n") as cache:
        cache.set("k", 1, tags=["t"])
        cache.delete("k")
        assert (
            CliRunner().invoke(cli, ["clear", "--all", f"--local={tmp_path}/cache"]).exit_code == 0
        )
        assert keys_in(cache, api_of(cache).space.tags().name) == []


def test_all_removes_the_orphaned_files_of_an_empty_local_cache(tmp_path: Path) -> None:
    with local(tmp_path / "cache") as cache:
        cache.set("k", 1)
        cache.delete("k")
    orphan = next(tmp_path.rglob("files")) / ("ab" * 32)
    orphan.touch()
    assert CliRunner().invoke(cli, ["clear", "--all", f"--local={tmp_path}/cache"]).exit_code == 0
    assert not orphan.exists()


@pytest.mark.parametrize("key", ["report:{year}", "{year}"])
def test_a_result_with_a_custom_key_is_cleared_although_its_record_is_gone(
    run: Run, client: Client, key: str
) -> None:
    cached = client.cached(key=key)(report)
    cached(2025)
    runner_of(client)(scans.delete_prefix(api_for(api_of(client), CATALOG), ""))
    cached(2026)
    client.set("report:2025:notes", 1)
    assert run("clear", "report", "--namespace", client.namespace).code == 0
    keys = [key.format(year=2025), key.format(year=2026), "report:2025:notes"]
    assert client.get_many(keys) == {"report:2025:notes": 1}
