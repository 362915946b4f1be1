"""Every decoder of untrusted bytes, wrapped so that any exception is a bug."""

from __future__ import annotations

import contextlib
import io
import pickle
import tempfile
import zlib
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from xxhash import xxh3_64_digest

from tiercluster.cli.run.config import ConfigError, combine, from_env, from_toml
from tiercluster.client.cluster import decode_report
from tiercluster.cluster.large.tickets import read_ticket
from tiercluster.cluster.net.curve_keys import read_pair, read_public
from tiercluster.cluster.protocol.codec import (
    decode_plain,
    decode_reply,
    decode_request,
    encode_reply,
    encode_request,
)
from tiercluster.cluster.protocol.messages import MapUpdate, Report, WireError
from tiercluster.cluster.protocol.node_status import decode_status, encode_status
from tiercluster.cluster.protocol.usage import decode_usage, encode_usage
from tiercluster.cluster.session.map_feed import MapFeed
from tiercluster.errors import InvalidKey, ProtocolError, SerializationError
from tiercluster.node.cold import marker
from tiercluster.node.cold.disk import Damaged
from tiercluster.node.common.blocks import MAX_ENTRIES, Packer, record_at
from tiercluster.node.common.failures import Failure, FailureKind
from tiercluster.node.workers.http import HEADERS, MemberReports, StatusPage, make_handler
from tiercluster.operations import compression
from tiercluster.operations.decompressor import DecompressedSlices, decompress
from tiercluster.operations.options import arguments_of_url
from tiercluster.operations.parts import read_manifest, read_part
from tiercluster.operations.steps import run
from tiercluster.tiermap import (
    TierMap,
    apply,
    decode_command,
    decode_delta,
    decode_event,
    decode_map,
    decode_state,
    encode_command,
    encode_delta,
    encode_event,
    encode_map,
    encode_state,
    patch,
)
from tiercluster.tiermap.raft import JournalError, snapshot
from tiercluster.tiermap.raft.data_directory import MAGIC as MARKER_MAGIC
from tiercluster.tiermap.raft.data_directory import read_marker
from tiercluster.tiermap.raft.files import DamagedError, seal
from tiercluster.tiermap.raft.journal import VOTE_MAGIC, _scan, read_vote
from tiercluster.tiermap.raft.messages import PeerHello, decode, encode_hello, encode_raft
from tiercluster.tiermap.raft.pysyncobj_setup import is_append, loads
from tiercluster.values.keys import decode_text, encode_text
from tiercluster.values.serialization import ValueCodec

from . import seeds

Target = Callable[[bytes], None]
CORPUS = Path(__file__).parent / "corpus"


def frames_of(data: bytes) -> list[bytes]:
    """Split one string into up to 255 frames: a count, two bytes of length for each, then the
    frames. The last takes the rest."""
    count, at, frames = (data[0] if data else 0), 1, []
    for number in range(count):
        size = int.from_bytes(data[at : at + 2], "big") if number < count - 1 else len(data)
        frames.append(data[at + 2 : at + 2 + size])
        at += 2 + size
    return frames


def packed(frames: list[bytes]) -> bytes:
    """The inverse of `frames_of`."""
    return bytes((len(frames),)) + b"".join(len(f).to_bytes(2, "big") + f for f in frames)


def _round_trip(
    decoder: Callable[[Any], Any],
    encoder: Callable[[Any], Any],
    data: object,
    refusal: type[Exception] = ValueError,
) -> None:
    """Input is refused, or gives a value that can be encoded and comes back equal."""
    try:
        decoded = decoder(data)
    except refusal:
        return
    assert decoder(encoder(decoded)) == decoded


def request(data: bytes) -> None:
    _round_trip(decode_request, encode_request, frames_of(data), WireError)


def reply(data: bytes) -> None:
    _round_trip(decode_reply, encode_reply, frames_of(data), WireError)


def plain(data: bytes) -> None:
    with contextlib.suppress(WireError):
        decode_plain(data)
    with contextlib.suppress(ProtocolError):
        decode_report(Report(data))
    _round_trip(decode_status, encode_status, Report(data), ProtocolError)
    _round_trip(decode_usage, encode_usage, Report(data), ProtocolError)


def command(data: bytes) -> None:
    _round_trip(decode_command, encode_command, data)
    with contextlib.suppress(ValueError):
        decoded = decode_command(data)
        state = apply(seeds.state(), decoded)
        assert encode_command(decode_command(encode_command(decoded))) == encode_command(decoded)
        assert decode_state(encode_state(state)) == state


def state(data: bytes) -> None:
    _round_trip(decode_state, encode_state, data)


def tier_map(data: bytes) -> None:
    _round_trip(decode_map, encode_map, data)


def delta(data: bytes) -> None:
    _round_trip(decode_delta, encode_delta, data)
    with contextlib.suppress(ValueError):
        patch(seeds.state().map, decode_delta(data))


def feed(data: bytes) -> None:
    """Decode a pushed map as a client does, then route by it."""
    known = MapFeed()
    known.apply(MapUpdate(0, encode_map(seeds.state().map)), seeds.state().map.version)
    for base in (0, seeds.state().map.version):
        with contextlib.suppress(ProtocolError):
            known.apply(MapUpdate(base, data), 2**40)
    assert known.router is not None
    known.router.sole_owner((b"\x00key",))


def event(data: bytes) -> None:
    _round_trip(decode_event, encode_event, data)


def raft_message(data: bytes) -> None:
    with contextlib.suppress(ValueError):
        message = decode(data)
        again = (
            encode_hello(message)
            if isinstance(message, PeerHello)
            else encode_raft(message.session, message.to_session, message.body)
        )
        assert decode(again) == message


def raft_snapshot(data: bytes) -> None:
    for whole in (data, seal(snapshot.MAGIC, data)):
        with contextlib.suppress(DamagedError):
            snapshot.decode(Path("s"), whole)


def raft_entry(data: bytes) -> None:
    is_append(b"\x00" + data)
    with contextlib.suppress(pickle.UnpicklingError):
        loads(data)


def raft_journal(data: bytes) -> None:
    with contextlib.suppress(DamagedError):
        _scan(Path("j"), data)


def _in_file(read: Callable[[Path], object], data: bytes) -> None:
    with tempfile.NamedTemporaryFile(dir=_directory()) as file:
        file.write(data)
        file.flush()
        read(Path(file.name))


def _directory() -> str:
    return "/dev/shm" if Path("/dev/shm").is_dir() else tempfile.gettempdir()


def raft_files(data: bytes) -> None:
    for whole in (data, seal(VOTE_MAGIC, data)):
        with contextlib.suppress(JournalError):
            _in_file(read_vote, whole)
    with tempfile.TemporaryDirectory(dir=_directory()) as directory:
        for whole in (data, seal(MARKER_MAGIC, data)):
            (Path(directory) / "member").write_bytes(whole)
            with contextlib.suppress(JournalError):
                read_marker(Path(directory))


def key_file(data: bytes) -> None:
    for read in (read_public, read_pair):
        with contextlib.suppress(ValueError):
            _in_file(read, data)


def cold_marker(data: bytes) -> None:
    """The cold store's clean marker, as given and with a correct checksum."""
    head, rest = marker.HEADER_FORMAT, data[marker.HEADER_FORMAT.size :]
    split = int.from_bytes(data[16:18], "little") % (len(rest) + 1)
    total = marker.checksum(rest[:split], rest[split:])
    with tempfile.TemporaryDirectory(dir=_directory()) as directory:
        for whole in (data, head.pack(marker.MARKER_MAGIC, total, split, len(rest) - split) + rest):
            (Path(directory) / marker.MARKER_NAME).write_bytes(whole)
            with contextlib.suppress(Damaged):
                marker.read_marker(directory)


_PACKER = Packer()


def block(data: bytes) -> None:
    """A block of the warm or cold tier, with a correct checksum."""
    plain = _PACKER.unpack(xxh3_64_digest(data[1:], int.from_bytes(data[:1])) + data)
    if isinstance(plain, Failure):
        assert plain.kind is FailureKind.CORRUPT
        return
    for record in filter(None, (record_at(plain, at) for at in range(MAX_ENTRIES))):
        assert type(record.key) is type(record.value) is bytes
        assert 0 <= record.flags < 256


class _Connection:
    """A peer that has sent its whole request and records the answer."""

    def __init__(self, sent: bytes) -> None:
        self._sent, self.answer = sent, b""

    def settimeout(self, seconds: float) -> None:
        """Its bytes have already arrived."""

    def makefile(self, mode: str, buffering: int) -> io.BytesIO:
        return io.BytesIO(self._sent)

    def sendall(self, data: bytes) -> None:
        self.answer += data


class _Alone(MemberReports):
    """Asks nobody."""

    def collect(self, tier_map: TierMap) -> dict[str, dict[str, Any]]:
        return {}

    def functions(self, tier_map: TierMap) -> None:
        return None


_HTTP = make_handler(seeds.view, StatusPage(seeds.view, _Alone("n1", None)), Counter())
_STATUS = (200, 400, 404, 408, 414, 431, 501, 505)  # of a node that is ready
_HEADERS = {
    b"Server",
    b"Date",
    b"Connection",
    b"Content-Type",
    b"Content-Length",
    *(name.encode() for name in HEADERS),
}


def http(data: bytes) -> None:
    """At most one answer, with no header injected by the request."""
    connection = _Connection(data)
    _HTTP(connection, ("127.0.0.1", 1), None)  # type: ignore[arg-type]
    head, _, _ = connection.answer.partition(b"\r\n\r\n")
    if head.startswith(b"HTTP/"):  # a line without a version is answered without a head
        first, *lines = head.split(b"\r\n")
        version, status, _ = first.split(b" ", 2)
        assert version == b"HTTP/1.0"
        assert int(status) in _STATUS
        assert {line.partition(b":")[0] for line in lines} <= _HEADERS


def config(data: bytes) -> None:
    text = data.decode("utf-8", "replace")
    with contextlib.suppress(ConfigError):
        combine(from_toml(text, "node.toml"))
    name, _, value = text.partition("=")
    with contextlib.suppress(ConfigError):
        combine(from_env({f"TIERCLUSTER_{name.upper()}": value}))
    with contextlib.suppress(ValueError):
        arguments_of_url(f"tier://{text}")


def value(data: bytes) -> None:
    flags, stored = (data[0] if data else 0), data[1:]
    for serializer in ("cbor", "json"):
        with contextlib.suppress(SerializationError):
            # Pickle flags are refused, since pickle is not enabled here.
            ValueCodec(serializer).decode(stored, flags)


def part(data: bytes) -> None:
    """As a part, a manifest and a ticket. A valid manifest has only valid parts."""
    with contextlib.suppress(SerializationError):
        assert read_part(data).pack() == data
    with contextlib.suppress(ProtocolError):
        assert read_ticket(data).pack() == data
    try:
        manifest = read_manifest(data)
    except SerializationError:
        return
    last = read_part(manifest.part(b"\0k", manifest.numbers[-1]).pack())
    assert last.offset + last.size_bytes == manifest.size_bytes


def compressed(data: bytes) -> None:
    """A compressed value gives exactly the size that it declares, whole or in slices."""
    whole = None
    with contextlib.suppress(compression.Damaged):
        whole = run(decompress(data), lambda step: step.function()).data
        assert len(whole) == compression.read_header(data).size_bytes

    with contextlib.suppress(compression.Damaged):
        slices = DecompressedSlices(data)
        first, last = slices[:10], slices[-10:]
        assert len(first) == len(last) == min(len(slices), 10)
        assert whole is None or first == whole[:10]


def key(data: bytes) -> None:
    assert encode_text(decode_text(data)) == data
    with contextlib.suppress(InvalidKey):
        encode_text(data.decode("utf-16", "surrogatepass") if len(data) % 2 == 0 else "")


@dataclass(frozen=True, slots=True)
class Fuzzed:
    """``slow``: milliseconds, not microseconds, a run."""

    run: Target
    seeds: tuple[bytes, ...]
    slow: bool = False


def _all() -> dict[str, Fuzzed]:
    return {
        "request": Fuzzed(request, tuple(packed(f) for f in seeds.requests())),
        "reply": Fuzzed(reply, tuple(packed(f) for f in seeds.replies())),
        "plain": Fuzzed(plain, seeds.plains()),
        "command": Fuzzed(command, seeds.commands()),
        "state": Fuzzed(state, seeds.states()),
        "map": Fuzzed(tier_map, seeds.maps()),
        "delta": Fuzzed(delta, seeds.deltas()),
        "feed": Fuzzed(feed, seeds.maps() + seeds.deltas()),
        "event": Fuzzed(event, seeds.events()),
        "raft_message": Fuzzed(raft_message, seeds.raft_messages()),
        "raft_snapshot": Fuzzed(raft_snapshot, seeds.raft_snapshots()),
        "raft_entry": Fuzzed(raft_entry, seeds.raft_entries()),
        "raft_journal": Fuzzed(raft_journal, seeds.raft_journals()),
        "raft_files": Fuzzed(raft_files, seeds.raft_files()),
        "key_file": Fuzzed(key_file, seeds.key_files()),
        "config": Fuzzed(config, seeds.configs(), slow=True),
        "value": Fuzzed(value, seeds.values()),
        "key": Fuzzed(key, (b"key", b"\xff\xfe", "\U0001f600".encode())),
        "cold_marker": Fuzzed(cold_marker, seeds.cold_markers(), slow=True),
        "part": Fuzzed(part, seeds.parts()),
        "compressed": Fuzzed(compressed, seeds.compressed_values()),
        "block": Fuzzed(block, seeds.blocks()),
        "http": Fuzzed(http, seeds.http_requests()),
    }


def kept(name: str) -> tuple[bytes, ...]:
    """Inputs that once raised, and similar ones, from `corpus/NAME.hex`: one per line, long ones as
    `zlib HEX`, comments after #. FileNotFoundError if the file is missing: every target needs
    one."""
    lines = (CORPUS / f"{name}.hex").read_text(encoding="ascii").splitlines()
    return tuple(_input(line) for line in lines if line and not line.startswith("#"))


def _input(line: str) -> bytes:
    word, _, digits = line.rpartition(" ")
    data = bytes.fromhex(digits)
    return zlib.decompress(data) if word == "zlib" else data


TARGETS: dict[str, Fuzzed] = {
    name: replace(fuzzed, seeds=fuzzed.seeds + kept(name)) for name, fuzzed in _all().items()
}
