"""Makes the Raft library pysyncobj safe to use, above all by restricting what it unpickles.

The library pickles log entries (method id, arguments). Our transport and our snapshots use CBOR, so
nothing else is ever unpickled, and an entry may hold plain values only (H11). Protocol 4 writes
byte strings natively (the library's protocol 2 needs a global for them), so the allow-list is
empty: no class, function or module can be named.

A pickle's opcodes are checked before it is loaded. Only those for small numbers, strings, bytes and
tuples pass. This rejects a memo with four billion slots, a dictionary whose keys take an hour to
hash, and a string longer than the data.
"""

from __future__ import annotations

import _socket
import io
import logging
import os
import pickle
import socket
import struct
from collections.abc import Callable
from typing import IO, TYPE_CHECKING, Any, NoReturn

import pysyncobj.journal
import pysyncobj.pickle
import pysyncobj.syncobj
from pysyncobj import SyncObjConf
from pysyncobj.version import VERSION

from tiercluster.common.clock import monotonic

from .settings import MAX_FRAME_BYTES

if TYPE_CHECKING:  # it cannot be imported on Windows
    from pysyncobj.pipe_notifier import PipeNotifier

if VERSION != "0.3.17":
    # Every override in consensus.py was checked against the source of this release. In another one
    # the hazards may be open again without anything failing.
    raise ImportError(f"tiercluster needs pysyncobj 0.3.17 exactly, found {VERSION}")

log = logging.getLogger(__name__)

FOLLOWER = 0
LEADER = 2
REGULAR = b"\x00"
NO_OP = b"\x01"
# The first byte of the argument of ``append``.
COMMAND = b"\x00"
BARRIER = b"\x01"
MAX_COMMAND_BYTES = MAX_FRAME_BYTES + 64  # a frame as the library wraps it

PROTOCOL = 4
MAX_STEPS = 64  # a call of the one replicated method takes nine

# The allowed opcodes that are followed by a fixed number of bytes.
_FIXED_ARGUMENT_BYTES = {
    pickle.PROTO: 1,
    pickle.FRAME: 8,
    pickle.STOP: 0,
    pickle.MARK: 0,
    pickle.MEMOIZE: 0,
    pickle.NONE: 0,
    pickle.NEWTRUE: 0,
    pickle.NEWFALSE: 0,
    pickle.BININT: 4,
    pickle.BININT1: 1,
    pickle.BININT2: 2,
    pickle.BINFLOAT: 8,
    pickle.EMPTY_TUPLE: 0,
    pickle.TUPLE: 0,
    pickle.TUPLE1: 0,
    pickle.TUPLE2: 0,
    pickle.TUPLE3: 0,
}
# The allowed opcodes that are followed by a length, and then that many bytes.
_LENGTH_FORMATS = {
    pickle.SHORT_BINBYTES: struct.Struct("<B"),
    pickle.BINBYTES: struct.Struct("<I"),
    pickle.SHORT_BINUNICODE: struct.Struct("<B"),
    pickle.BINUNICODE: struct.Struct("<I"),
    pickle.LONG1: struct.Struct("<B"),
}


class _PlainUnpickler(pickle.Unpickler):
    def find_class(self, module: str, name: str, /) -> NoReturn:
        raise pickle.UnpicklingError(f"{module}.{name} is not allowed in a log entry")

    def persistent_load(self, pid: Any, /) -> NoReturn:
        raise pickle.UnpicklingError("persistent ids are not allowed in a log entry")


def load(file: IO[bytes]) -> Any:
    """Unpickle a file of plain values; raise pickle.UnpicklingError for any other content."""
    return loads(file.read())


def loads(data: bytes | str) -> Any:
    """Unpickle plain values; raise pickle.UnpicklingError for any other content."""
    plain = data if isinstance(data, bytes) else data.encode()
    check(plain)
    try:
        return _PlainUnpickler(io.BytesIO(plain)).load()
    except Exception as error:
        raise pickle.UnpicklingError(f"invalid log entry: {error}") from error


def check(data: bytes) -> None:
    """Raise pickle.UnpicklingError unless the pickle is complete, short, and of allowed opcodes."""
    offset = 0
    for _ in range(MAX_STEPS):
        opcode = data[offset : offset + 1]
        offset = _skip_argument(data, opcode, offset + 1)
        if offset > len(data):
            raise pickle.UnpicklingError("cut short")
        if opcode == pickle.STOP:
            return
    raise pickle.UnpicklingError(f"more than {MAX_STEPS} steps")


def _skip_argument(data: bytes, opcode: bytes, offset: int) -> int:
    """Skip a pickle opcode's argument at ``offset``, and return the offset of the next opcode.

    Raises:
        pickle.UnpicklingError: The opcode is not allowed, or its length field is cut short.
    """
    if opcode in _FIXED_ARGUMENT_BYTES:
        return offset + _FIXED_ARGUMENT_BYTES[opcode]

    length_format = _LENGTH_FORMATS.get(opcode)
    if length_format is None:
        raise pickle.UnpicklingError(f"step {opcode!r} is not allowed in a log entry")

    content_offset = offset + length_format.size
    if content_offset > len(data):
        raise pickle.UnpicklingError("cut short")
    (length,) = length_format.unpack_from(data, offset)
    return content_offset + int(length)


def dumps(value: object, protocol: int | None = None) -> bytes:
    """Pickle a value in version PROTOCOL, ignoring the ``protocol`` that pysyncobj asks for."""
    return pickle.dumps(value, PROTOCOL)


def install() -> None:
    """Patch pysyncobj to unpickle only plain values, and to use our clock.

    The library's modules call the pickle functions through the module object, so replacing them
    there is enough, except for journal.py, which has its own name for ``loads``. The library's own
    clock stops while the machine sleeps.
    """
    pysyncobj.syncobj.monotonicTime = monotonic
    pysyncobj.pickle.load = load
    pysyncobj.pickle.loads = loads
    pysyncobj.pickle.dumps = dumps
    pysyncobj.journal.loads = loads


install()


class NullNotifier:
    """A no-op replacement for pysyncobj's wake-up pipe, as our event loop has its own."""

    def notify(self) -> None:
        pass


def library_conf(**options: Any) -> SyncObjConf:
    """Build pysyncobj's configuration; raise ValueError for an unknown option (hazard H18)."""
    unknown = set(options) - set(vars(SyncObjConf()))
    if unknown:
        raise ValueError(f"pysyncobj knows no option {', '.join(sorted(unknown))}")
    return SyncObjConf(**options)


def close_pipe(notifier: PipeNotifier | None) -> None:
    """Close the wake-up pipe, which the library never does."""
    if notifier is None:
        return
    os.close(notifier._PipeNotifier__pipeR)
    os.close(notifier._PipeNotifier__pipeW)


def is_append(command: bytes) -> bool:
    """Return whether a Raft log command is a pickled method call with one bytes argument.

    That is the form of `HardenedSyncObj.append`, the only call that peers may propose.
    """
    if not command.startswith(REGULAR) or len(command) > MAX_COMMAND_BYTES:
        return False

    try:
        call = loads(command.removeprefix(REGULAR))
    except Exception:  # noqa: BLE001  # Unpickling damaged data can raise nearly anything.
        return False

    match call:
        case (int(), (bytes(),)):  # the method's id, and its arguments
            return True
        case _:
            return False


def frame_of(command: bytes) -> bytes | None:
    """Extract the application's command from a Raft log entry; None for a no-op or a barrier."""
    if not is_append(command):
        return None

    _method_id, (frame,) = loads(command.removeprefix(REGULAR))
    if frame.startswith(BARRIER):
        return None
    return bytes(frame[len(COMMAND) :])


def call_back(callback: Callable[..., None] | None, result: Any, reason: int) -> None:
    """Call a proposal's callback, if any, and log its exception instead of raising (hazard H13)."""
    if callback is None:
        return
    try:
        callback(result, reason)
    except Exception:  # whatever the caller's code does
        log.critical(
            "internal error in a Raft callback; please report this as a bug", exc_info=True
        )


# Importing pysyncobj replaces this function, in the whole process, by one that works only on
# Windows.
socket.inet_ntop = _socket.inet_ntop
