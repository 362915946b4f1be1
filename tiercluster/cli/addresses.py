"""The syntax and the default of --cluster."""

from __future__ import annotations

from tiercluster.common.addresses import join, split
from tiercluster.common.setting_text import split_items

DEFAULT_PORT = 7701
DEFAULT_CLUSTER = f"127.0.0.1:{DEFAULT_PORT}"


def split_list(text: str) -> tuple[str, ...]:
    """Parse a comma-separated list of addresses into ``HOST:PORT`` strings.

    A missing port defaults to DEFAULT_PORT.

    Raises:
        ValueError: The list is empty, or an address is invalid.
    """
    seeds = split_items(text)
    if not seeds:
        raise ValueError("expected an address: HOST:PORT[,HOST:PORT...]")
    return tuple(join(*split(seed, DEFAULT_PORT)) for seed in seeds)
