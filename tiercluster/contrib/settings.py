"""Converts the settings of a framework to the arguments of a client, for all adapters."""

from __future__ import annotations

import inspect
import os
from collections.abc import Mapping, Sequence
from typing import Any

from tiercluster import Client, local
from tiercluster.client.setup import api_of, with_codec
from tiercluster.common.credentials import credentials_or_default
from tiercluster.embedded.embedded_store import EmbeddedStore
from tiercluster.errors import SerializationError
from tiercluster.operations.options import arguments_of_url
from tiercluster.procedures.local_secret import LocalSecret
from tiercluster.values.signed import DirectorySecret, Secret, find_secret

from .signing import AppendingCodec, SignedCodec

Location = str | os.PathLike[str]  # addresses, a URL, or the directory of a local cache

OURS = frozenset((*inspect.signature(Client).parameters, "url", "size"))
SAFE_SERIALIZERS = ("cbor", "json", "bytes")
BULK_TIMEOUT_S = 10.0  # the default of adapters that move megabytes in one call


def is_directory(location: object) -> bool:
    """Return whether a location names a local cache's directory, rather than nodes or a URL.

    A directory is a path object, or a string that is absolute, begins with a dot or a tilde, or has
    a path separator. A colon before the separator indicates a scheme or a port instead.
    """
    if isinstance(location, str):
        first, separator, _ = location.partition(os.sep)
        is_anchored = os.path.isabs(location) or location.startswith((".", "~"))
        return is_anchored or (bool(separator) and ":" not in first)
    return isinstance(location, os.PathLike)


def connect(arguments: Mapping[str, Any]) -> Client:
    """Make a client from the result of `client_arguments`."""
    if "directory" in arguments:
        return local(**arguments)
    return Client(**arguments)


def client_arguments(
    options: Mapping[str, Any],
    namespace: str,
    serializer: str = "pickle",
    *,
    unpickles: bool = True,
    framework_keys: Sequence[bytes] = (),
) -> dict[str, Any]:
    """Convert an adapter's options to arguments for `Client` or `tiercluster.local`.

    Options override the URL, which overrides the adapter's defaults. If there is a secret, all
    values are signed.

    Others may have stored pickles in a cluster, or in a local cache that was restored from
    elsewhere. So if the framework or the serializer may unpickle, the secret is by default
    ``framework_keys``. A local cache then falls back on the user's own secret, but a cluster does
    not, because machines would stop sharing their values.

    Args:
        options: Arguments of `Client`, and ``url``. Both ``nodes`` and ``url`` may be a URL or a
            directory. Empty ``nodes``, ``url``, ``namespace`` and ``credentials`` are ignored.
        namespace: The adapter's default namespace.
        serializer: The adapter's default serializer.
        unpickles: Whether the framework unpickles the values that it reads.
        framework_keys: Secrets derived from the framework's own, such as Django's SECRET_KEY.

    Raises:
        TypeError: An option is unknown.
        ValueError: The URL or the secret is invalid.
    """
    if unknown := sorted(options.keys() - OURS):
        raise TypeError(f"unknown option {unknown[0]!r}; valid options: {', '.join(sorted(OURS))}")
    given = _without_blanks(options)

    # Either option may hold either kind of location. Move a directory to "nodes", a URL to "url".
    if is_directory(given.get("url")):
        given.setdefault("nodes", given.pop("url"))
    nodes = given.get("nodes")
    if isinstance(nodes, str) and "://" in nodes:
        if "url" in given:
            raise ValueError("got two URLs: pass a URL either as `url` or as `nodes`, not as both")
        given["url"] = given.pop("nodes")

    # Merge the adapter's defaults, the URL and the options.
    from_url = arguments_of_url(given.pop("url")) if "url" in given else {}
    if not from_url.get("namespace"):  # a URL without a path keeps the adapter's default
        from_url.pop("namespace", None)
    arguments = {"namespace": namespace, "serializer": serializer, **from_url, **given}

    # A directory selects a local cache instead of a cluster.
    directory = None
    if is_directory(given.get("nodes")):
        directory = EmbeddedStore.of(arguments.pop("nodes")).directory
        arguments["directory"] = directory.parent
    elif "size" in given:
        raise ValueError(
            "`size` is only for a cache in a local directory: a cluster's size is set on its nodes"
        )

    # Find the secret that signs the values: in the options, the environment or the credentials.
    credentials = None
    if directory is None:
        credentials = credentials_or_default(arguments.get("credentials"))
    secret = arguments.pop("hmac_key", None)
    if secret is None:
        secret = find_secret(None, os.environ, credentials)

    # Without a configured secret, use one that is at hand if values may be unpickled.
    is_configured = secret is not None and not isinstance(secret, DirectorySecret)
    has_safe_serializer = arguments["serializer"] in SAFE_SERIALIZERS
    if secret is None and directory is not None and (unpickles or not has_safe_serializer):
        secret = framework_keys or _usable_secret(LocalSecret(directory))
    elif secret is None and not has_safe_serializer:
        secret = framework_keys or None
    elif isinstance(secret, DirectorySecret):
        secret = _usable_secret(secret)
    if secret is None:
        return arguments

    # Such a secret turns signing on unasked, so a cluster may have readers that do not sign yet.
    # While the framework's secret is rotated, any cache may have readers with only one of the two.
    stores_pickles = unpickles and arguments["serializer"] == serializer
    may_have_other_readers = directory is None or len(framework_keys) > 1
    if may_have_other_readers and stores_pickles and not is_configured:
        arguments["serializer"] = AppendingCodec(secret, serializer)
    else:
        arguments["serializer"] = SignedCodec(secret, arguments["serializer"])
    return arguments


def _usable_secret(secret: Secret) -> Secret:
    """Read a secret now, so that the set-up fails, rather than every later request."""
    try:
        secret.keys()
    except SerializationError as error:
        remedy = "fix that file"
        if isinstance(secret, LocalSecret):
            remedy = "set XDG_STATE_HOME to a private, writable directory"
        raise ValueError(f"{error}. Pass hmac_key, or {remedy}") from None
    return secret


def client_for_bytes(
    nodes: Location | Sequence[str] | Client | None,
    options: Mapping[str, Any],
    namespace: str,
    *,
    unpickles: bool = False,
) -> Client:
    """Return a client for an adapter that serializes its values itself.

    If the client has a secret, it signs all values.

    Args:
        nodes: An existing client, or the location for a new client.
        options: The options for a new client; see `client_arguments`.
        namespace: The default namespace of a new client.
        unpickles: Whether the framework unpickles values. The user's local secret is used only if
            something may be unpickled, and is not read before it is needed.

    Raises:
        TypeError: Options were given together with an existing client.
    """
    if not isinstance(nodes, Client):
        settings = {"nodes": nodes, **options}
        arguments = client_arguments(settings, namespace, "bytes", unpickles=False)
        client = connect({"timeout": BULK_TIMEOUT_S, **arguments})
    elif options:
        raise TypeError(
            f"{min(options)!r} cannot be combined with an existing client: pass that option when "
            "you create the client"
        )
    else:
        client = nodes

    client_options = api_of(client).options
    secret = client_options.secret
    if secret is None or client_options.values.signs:  # It cannot sign, or does so already.
        return client

    # The user's local secret only guards against foreign pickles.
    never_unpickles = not unpickles and client_options.serializer in SAFE_SERIALIZERS
    if never_unpickles and isinstance(secret, LocalSecret):
        return client
    return with_codec(client, SignedCodec(secret, client_options.serializer))


def split(options: Mapping[str, Any]) -> tuple[dict[str, Any], dict[str, Any]]:
    """Separate the options for `client_arguments` from the options for the framework."""
    ours = {name: options[name] for name in OURS.intersection(options)}
    return ours, without(options, *ours)


def without(options: Mapping[str, Any], *names: str) -> dict[str, Any]:
    return {name: value for name, value in options.items() if name not in names}


def _without_blanks(options: Mapping[str, Any]) -> dict[str, Any]:
    names = "nodes", "url", "namespace", "credentials"
    return without(options, *(name for name in names if options.get(name) in (None, "")))
