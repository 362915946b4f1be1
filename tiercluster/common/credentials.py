"""Finds the credentials directory, which has two names everywhere: `keys` is an alias."""

from __future__ import annotations

import os
from collections.abc import Mapping
from pathlib import Path

VARIABLE, VARIABLE_ALIAS = "TIERCLUSTER_CREDENTIALS", "TIERCLUSTER_KEYS"


def one_directory(names: str, *given: str | os.PathLike[str] | None) -> str | None:
    """The directory that was given under either of these ``names``, if any.

    The ValueError for two different values quotes neither: one may be a secret key."""
    paths = [os.fspath(path) for path in given if path is not None]
    if len(set(map(Path, paths))) > 1:
        raise ValueError(f"{names} are the same setting but have different values: use only one")
    return paths[0] if paths else None


def directory_in(environ: Mapping[str, str]) -> str | None:
    """The directory that the environment names. An empty variable counts as unset."""
    given = (environ.get(name) or None for name in (VARIABLE, VARIABLE_ALIAS))
    return one_directory(f"{VARIABLE} and {VARIABLE_ALIAS}", *given)
