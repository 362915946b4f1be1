"""A client's ``untracked`` and ``hash_by`` apply to all its cached functions."""

from __future__ import annotations

import os
import pickle
from operator import attrgetter
from pathlib import Path
from typing import Any

import pytest

import tiercluster


class Table:
    def __init__(self, name: str) -> None:
        self.name = name
        self.rows = iter([])


def ask(argument: object) -> object:
    return os.environ["SHOP_API_KEY"], os.urandom(8)


def test_a_declaration_brings_an_old_result_back(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("SHOP_API_KEY", "first")
    with tiercluster.local(tmp_path) as cache:
        first = cache.cached(ask)(1)

    monkeypatch.setenv("SHOP_API_KEY", "second")
    options: Any = {"untracked": ["secret:*"], "hash_by": {Table: attrgetter("name")}}
    with tiercluster.connect(directory=tmp_path, **options) as cache:
        assert cache.cached(ask)(1) == first
        assert cache.cached(key="{argument}")(ask)(1)[0] == "second"


def test_a_rule_applies_unless_the_function_has_its_own(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("SHOP_API_KEY", "first")
    with tiercluster.local(tmp_path, hash_by={Table: attrgetter("name")}) as cache:
        with pickle.loads(pickle.dumps(cache)) as copy:
            assert cache.cached(ask)(Table("a")) == copy.cached(ask)(Table("a"))
        assert cache.cached(ask)(Table("a")) != cache.cached(ask)(Table("b"))

        own = cache.cached(hash_by={Table: bool})(ask)
        assert own(Table("a")) == own(Table("b"))


@pytest.mark.parametrize("options", [{"untracked": "package:*"}, {"hash_by": {"Table": len}}])
def test_a_malformed_option_is_refused_at_once(tmp_path: Path, options: Any) -> None:
    with pytest.raises(TypeError, match=next(iter(options))):
        tiercluster.local(tmp_path, **options)
