"""The arguments of a client, from the settings of a framework."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from tiercluster.cluster.options import arguments_of_url
from tiercluster.cluster.serialization import Serializer

from .signing import SignedPickle


def client_arguments(
    options: Mapping[str, Any], namespace: str, serializer: str | Serializer = "pickle"
) -> dict[str, Any]:
    """Read the arguments of `Client`, ``url`` (their text form) and ``hmac_key``.

    ``namespace`` and ``serializer`` are defaults. With ``hmac_key``, one secret or several, values
    are pickled and signed. ValueError for conflicting options."""
    given = dict(options)
    from_url = arguments_of_url(given.pop("url")) if "url" in given else {}
    keys = given.pop("hmac_key", None)
    arguments = {**from_url, **given}
    arguments["namespace"] = arguments.get("namespace") or namespace
    if keys is None:
        return {"serializer": serializer, **arguments}
    if "serializer" in arguments:
        raise ValueError("hmac_key signs pickled values: leave serializer out")
    return {**arguments, "serializer": SignedPickle(keys)}
