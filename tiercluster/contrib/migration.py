"""Signs the values that a framework's backend stored before it had a secret."""

from __future__ import annotations

from typing import Any

from tiercluster import Client
from tiercluster.client.setup import api_of
from tiercluster.operations.operations import GetOp, Mode
from tiercluster.operations.steps import Procedure
from tiercluster.procedures import scans
from tiercluster.procedures.api import Api
from tiercluster.values.envelopes import NO_METADATA, as_entry
from tiercluster.values.result_keys import parse_default_key
from tiercluster.values.sections import Buffer
from tiercluster.values.serialization import ValueCodec
from tiercluster.values.signed import HOW_TO_GET_SECRET

from .procedures import run
from .signing import SignedCodec


def sign_stored_values(client: Client, prefix: str = "") -> int:
    """Sign the unsigned values in a client's namespace, so that a backend with a secret reads them.

    This trusts whoever has stored those values, although it loads none of them. Each value keeps
    its TTL, tags and persistence. A value that is deleted or overwritten meanwhile does not come
    back, so applications can keep running, and it is safe to call this again.

    Args:
        client: The ``client`` of a backend, or any client with the backend's namespace and secret.
        prefix: Sign only the keys that begin with this. Pass it if the namespace also has values
            that you stored with ``set``, because only backends can read signed values.

    Returns:
        The number of values that were signed. Integers and the results of cached functions are
        left as they are.

    Raises:
        ValueError: The client has no secret.
    """
    api = api_of(client)
    if isinstance(api.values, SignedCodec):
        codec = api.values
    elif api.options.secret is not None:
        codec = SignedCodec(api.options.secret, api.options.serializer)
    else:
        raise ValueError(f"this client has no secret to sign with: {HOW_TO_GET_SECRET}")

    encoded_keys = run(client, scans.all_keys, prefix)
    return sum(run(client, _sign_value, codec, encoded_key) for encoded_key in encoded_keys)


def _sign_value(api: Api, codec: SignedCodec, encoded_key: bytes) -> Procedure[bool]:
    """Replace a value with its signed form if it needs one, and return whether it was replaced."""
    read = GetOp((encoded_key,), meta=True)
    metadata_by_index = yield from api.fetch(read)
    hit = read.found(0)
    if hit is None:
        return False

    metadata = metadata_by_index.get(0, NO_METADATA)._replace(persist=hit.is_persistent)
    is_result = metadata.trace or parse_default_key(encoded_key.removeprefix(api.space.prefix))
    data, flags = read.value(_UNDECODED, None)
    if is_result or not codec.needs_signature(data, flags, encoded_key):
        return False

    buffers, flags = codec.sign([data], flags, encoded_key)
    data, flags = as_entry(buffers, flags, api.values.max_entry_bytes)
    data, flags = yield from api.prepare_entry(data, flags, metadata)
    version = yield from api.store_encoded_if(
        Mode.CAS, encoded_key, data, flags, hit.ttl, hit.version
    )
    return bool(version)


class _Undecoded(ValueCodec):
    """Reads any value as its stored bytes and flags."""

    def decode(self, data: Buffer, flags: int, encoded_key: bytes = b"") -> Any:
        return data, flags


_UNDECODED = _Undecoded("bytes")
