"""Finds the credentials directory in the environment."""

from __future__ import annotations

from collections.abc import Mapping

VARIABLE = "TIERCLUSTER_CREDENTIALS"


def directory_in(environ: Mapping[str, str]) -> str | None:
    """The directory that the environment names. An empty variable counts as unset."""
    return environ.get(VARIABLE) or None
