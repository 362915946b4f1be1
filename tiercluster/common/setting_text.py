"""Reads the text of settings as people type it: with stray spaces, line ends and commas."""

from __future__ import annotations

from collections.abc import Mapping

VARIABLE_PREFIX = "TIERCLUSTER_"
FLAG_WORDS = {
    **dict.fromkeys(("true", "1", "yes", "on"), True),
    **dict.fromkeys(("false", "0", "no", "off"), False),
}


def split_items(text: str) -> list[str]:
    """Split a comma-separated list, trim each item, and leave out the empty ones."""
    items = (item.strip() for item in text.split(","))
    return [item for item in items if item]


def read_variable(environ: Mapping[str, str], name: str) -> str:
    """Return an environment variable without the white space around it; empty if it is unset.

    A value that comes from a file, such as a Kubernetes secret, often ends in a line break.
    """
    return environ.get(name, "").strip()
