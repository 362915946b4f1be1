"""The one set-up of all adapters: the arguments of a client, from the settings of a framework."""

from __future__ import annotations

import inspect
import os
from collections.abc import Mapping, Sequence
from typing import Any

from tiercluster import Client
from tiercluster.client.setup import api_of, with_codec
from tiercluster.common.credentials import hmac_key_in
from tiercluster.store.options import arguments_of_url
from tiercluster.values.serialization import Serializer
from tiercluster.values.signed import secret_of

from .signing import SignedCodec

OURS = frozenset((*inspect.signature(Client).parameters, "url"))
SAFE_SERIALIZERS = ("cbor", "json", "bytes")
BULK_TIMEOUT_S = 10.0  # the default of adapters that move megabytes in one call


def client_arguments(
    options: Mapping[str, Any],
    namespace: str,
    serializer: str | Serializer = "pickle",
    *,
    is_plain_client: bool = False,
) -> dict[str, Any]:
    """Read the arguments of `Client`, and ``url`` (their text form). With a secret, all is signed.

    An option counts before the URL, and the URL before the adapter's ``namespace`` and
    ``serializer``. ``nodes`` may be a URL too. Empty ``nodes``, ``url``, ``namespace`` and
    ``credentials`` count as not given. TypeError for an unknown option, ValueError
    for an invalid URL or secret.

    ``is_plain_client``: no framework decodes the values. With a safe serializer, such a client
    signs only its pickles, as every `Client` does, unless ``hmac_key`` is among the options."""
    if unknown := sorted(options.keys() - OURS):
        raise TypeError(f"unknown option {unknown[0]!r}; valid options: {', '.join(sorted(OURS))}")
    given = _without_blanks(options)
    if isinstance(nodes := given.get("nodes"), str) and "://" in nodes:
        if "url" in given:
            raise ValueError("got two URLs: pass either `url` or a URL in place of nodes, not both")
        given["url"] = given.pop("nodes")
    from_url = _without_blanks(arguments_of_url(given.pop("url"))) if "url" in given else {}
    arguments = {"namespace": namespace, "serializer": serializer, **from_url, **given}
    of_line = hmac_key_in(os.fsdecode(arguments.get("credentials", "")))
    secret = arguments.pop("hmac_key", None)
    is_safe = is_plain_client and arguments["serializer"] in SAFE_SERIALIZERS
    if secret is None and not is_safe:
        secret = secret_of(None, os.environ, of_line)
    if secret is not None:
        arguments["serializer"] = SignedCodec(secret, arguments["serializer"])
    return arguments


def client_for_bytes(
    nodes: str | Sequence[str] | Client | None, options: Mapping[str, Any], namespace: str
) -> Client:
    """The client that was given in place of ``nodes``, or a new one: see `client_arguments`.
    Either signs all values if it has a secret."""
    if not isinstance(nodes, Client):
        arguments = client_arguments({"nodes": nodes, **options}, namespace, "bytes")
        return Client(**{"timeout": BULK_TIMEOUT_S, **arguments})
    if options:
        raise TypeError(
            f"{min(options)!r} cannot be combined with an existing client: set it on the client"
        )
    given = api_of(nodes).options
    if given.secret is None or given.values.signs:
        return nodes
    return with_codec(nodes, SignedCodec(given.secret, given.serializer))


def split(options: Mapping[str, Any], *own: str) -> tuple[dict[str, Any], dict[str, Any]]:
    """The options for `client_arguments`, and those for the framework. ``own``: names to which the
    framework gives a meaning of its own."""
    ours = {name: options[name] for name in OURS.difference(own).intersection(options)}
    return ours, without(options, *ours)


def without(options: Mapping[str, Any], *names: str) -> dict[str, Any]:
    return {name: value for name, value in options.items() if name not in names}


def _without_blanks(options: Mapping[str, Any]) -> dict[str, Any]:
    names = "nodes", "url", "namespace", "credentials"
    return without(options, *(name for name in names if options.get(name) in (None, "")))
