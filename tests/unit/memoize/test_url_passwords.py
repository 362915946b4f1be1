"""A password inside a URL is an input like any other secret."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.harness.projects import Project
from tiercluster.memoize.inputs.secret_hashes import hash_secret, user_id

from .data_files import defined, home  # noqa: F401 - `home` is a fixture

READS = [
    "Path('.env').read_text()",
    "os.environ['BILLING_URL']",
    "{name.lower(): value for name, value in os.environ.items()}.get('billing_'.lower() + 'url')",
]


def count_runs(
    project: Project, monkeypatch: pytest.MonkeyPatch, read: str, options: str, urls: list[str]
) -> int:
    app = defined(project, f"return bool({read})", options)
    for url in urls:
        monkeypatch.setenv("BILLING_URL", url)
        Path(".env").write_text(f"BILLING_URL={url}")
        app.f()
    return len(app.RUNS)


@pytest.mark.parametrize("read", READS)
@pytest.mark.parametrize("password", ["horse", "k9f8e7d6c5b4a39281706f5e4d"])
def test_another_password_is_a_miss(
    project: Project, monkeypatch: pytest.MonkeyPatch, read: str, password: str
) -> None:
    urls = [f"https://api:{password}{ending}@host/" for ending in "aabb"]
    assert count_runs(project, monkeypatch, read, "", urls) == 2


@pytest.mark.parametrize("read", READS)
@pytest.mark.parametrize("pattern", ["secret:*", "secret:BILLING_URL"])
def test_an_untracked_password_leaves_the_server_tracked(
    project: Project, monkeypatch: pytest.MonkeyPatch, read: str, pattern: str
) -> None:
    urls = ["pg://ann:a@staging/db", "pg://ann:b@staging/db", "pg://ann:b@production/db"]
    assert count_runs(project, monkeypatch, read, f"untracked=[{pattern!r}]", urls) == 2


def test_a_guessable_password_gets_no_public_hash_from_a_long_url() -> None:
    url = "pg://ann:horse@db4f9a8c7e6d5b4a3f2e1d.example.org/shop"
    assert hash_secret("DATABASE_URL", url, writer=user_id())
    assert hash_secret("DATABASE_URL", url, writer=b"colleague") is None
