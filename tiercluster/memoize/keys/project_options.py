"""The options ``untracked`` and ``hash_by`` of a client, which all its cached functions share."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from tiercluster.memoize.code.bytecode import analyze
from tiercluster.memoize.hashing.fingerprints import HashBy
from tiercluster.memoize.reach.tracking import ProjectRule, Tracking

from .key_settings import tracking_of


def checked_project_options(untracked: Sequence[str], hash_by: HashBy | None) -> Tracking:
    """Validate a client's options as those of a decorator.

    Raises:
        TypeError: An option has the wrong type.
    """
    return tracking_of(checked_project_options, (), hash_by, (), untracked)


def with_project_options(own: Tracking, untracked: Sequence[str], hash_by: HashBy) -> Tracking:
    """Add a client's options to those of a function. For one class, the function's rule wins."""
    rules: HashBy = {
        cls: ProjectRule(rule, _identify(rule))
        for cls, rule in hash_by.items()
        if cls not in own.hash_by
    }
    return own._replace(untracked=own.untracked.union(untracked), hash_by={**own.hash_by, **rules})


def _identify(rule: Callable[[Any], Any]) -> object:
    code = getattr(rule, "__code__", None)
    return rule if code is None else analyze(code).digest
