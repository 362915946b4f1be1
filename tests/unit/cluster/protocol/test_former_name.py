"""Programs outside this repository send raw messages through `cluster.encoded_key`."""

from __future__ import annotations

from tiercluster.cluster.wire.codec import decode_reply, encode_request
from tiercluster.cluster.wire.framing import joined

from tiercluster.cluster.wire import Get, Hello, Kind, Mode, Request, Store


def test_the_former_imports_and_constructors_give_the_same_bytes() -> None:
    store = Store(Mode.SET, (b"\0k",), (1,), b"\1", (None,))
    for kind, fields, body, sizes, end in (
        (Kind.HELLO, Hello(), b"", "1100000000000000", "80"),
        (Kind.GET, Get((b"\0k",)), b"", "1400000000000000", "8142006b"),
        (Kind.STORE, store, b"v", "1e00000001000000", "850042006b4401000000410181f676"),
    ):
        sent = joined(encode_request(Request(kind, 1, 2, 3, bytes(8), False, fields, body)))
        assert sent.hex() == f"{sizes}8801{kind:02x}01020348{bytes(8).hex()}f4{end}"
    assert decode_reply([bytes.fromhex("8701189a0102030080")]).kind is Kind.FAULT
