"""The one set-up of all adapters: the arguments of a client, from the settings of a framework."""

from __future__ import annotations

import inspect
import os
from collections.abc import Mapping, Sequence
from typing import Any, TypeVar, cast

import tiercluster
from tiercluster import Client
from tiercluster.calls.local_secret import LocalSecret
from tiercluster.client.setup import api_of, with_codec
from tiercluster.common.credentials import hmac_key_in
from tiercluster.embedded.store import EmbeddedStore
from tiercluster.store.options import arguments_of_url
from tiercluster.values.serialization import Serializer
from tiercluster.values.signed import secret_of

from .signing import SignedCodec

C = TypeVar("C", Client, "tiercluster.AsyncClient")
Location = str | os.PathLike[str]  # addresses, a URL, or the directory of a local cache

OURS = frozenset((*inspect.signature(Client).parameters, "url", "size"))
SAFE_SERIALIZERS = ("cbor", "json", "bytes")
BULK_TIMEOUT_S = 10.0  # the default of adapters that move megabytes in one call


def is_directory(location: object) -> bool:
    """Return whether this names a local cache: a path object, or a text that can be neither an
    address nor a URL, because it is an absolute path or begins with a dot or a tilde."""
    if isinstance(location, str):
        return os.path.isabs(location) or location.startswith((".", "~"))
    return isinstance(location, os.PathLike)


def connect(kind: type[C], arguments: Mapping[str, Any]) -> C:
    """Make a client of this kind from the result of `client_arguments`."""
    if "directory" not in arguments:
        return kind(**arguments)
    open_local = tiercluster.local if kind is Client else tiercluster.async_local
    return cast("C", open_local(**arguments))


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

    If ``nodes`` or ``url`` is a directory, these are the arguments of `tiercluster.local`.

    ``is_plain_client``: no framework decodes the values. With a safe serializer, such a client
    signs only its pickles, as every `Client` does, unless ``hmac_key`` is among the options."""
    if unknown := sorted(options.keys() - OURS):
        raise TypeError(f"unknown option {unknown[0]!r}; valid options: {', '.join(sorted(OURS))}")
    given = _without_blanks(options)
    if is_directory(given.get("url")):
        given.setdefault("nodes", given.pop("url"))
    if isinstance(nodes := given.get("nodes"), str) and "://" in nodes:
        if "url" in given:
            raise ValueError("got two URLs: pass either `url` or a URL in place of nodes, not both")
        given["url"] = given.pop("nodes")
    from_url = _without_blanks(arguments_of_url(given.pop("url", "size"))) if "url" in given else {}
    arguments = {"namespace": namespace, "serializer": serializer, **from_url, **given}
    own_secret = None
    if is_directory(given.get("nodes")):
        directory = EmbeddedStore.of(arguments.pop("nodes")).directory
        arguments["directory"] = directory.parent
        own_secret = LocalSecret(directory)  # a restored directory may hold anybody's pickles
    of_line = hmac_key_in(os.fsdecode(arguments.get("credentials", "")))
    secret = arguments.pop("hmac_key", None)
    is_safe = is_plain_client and arguments["serializer"] in SAFE_SERIALIZERS
    if secret is None and not is_safe:
        secret = secret_of(None, os.environ, of_line) or own_secret
    if secret is not None:
        arguments["serializer"] = SignedCodec(secret, arguments["serializer"])
    return arguments


def client_for_bytes(
    nodes: Location | Sequence[str] | Client | None, options: Mapping[str, Any], namespace: str
) -> Client:
    """The client that was given in place of ``nodes``, or a new one: see `client_arguments`.
    Either signs all values if it has a secret."""
    if not isinstance(nodes, Client):
        arguments = client_arguments({"nodes": nodes, **options}, namespace, "bytes")
        return connect(Client, {"timeout": BULK_TIMEOUT_S, **arguments})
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
