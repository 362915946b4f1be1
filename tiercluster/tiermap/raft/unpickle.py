"""Restricted pickle: pysyncobj can unpickle plain values only, and no globals at all.

Log entries are pickled inside the library (method id, arguments). Our transport and our snapshots
use CBOR, so nothing else is ever unpickled. Protocol 4 writes byte strings natively (the library's
protocol 2 needs a global for them), so the allow-list is empty: no class, function or module can be
named.

A pickle's opcodes are checked before it is loaded. Only those for small numbers, strings, bytes and
tuples pass. This rejects a memo with four billion slots, a dictionary whose keys take an hour to
hash, and a string longer than the data.
"""

from __future__ import annotations

import io
import pickle
import struct
from typing import IO, Any, NoReturn

import pysyncobj.journal
import pysyncobj.pickle

PROTOCOL = 4
MAX_STEPS = 64  # a call of the one replicated method takes nine

# Each opcode is followed by a fixed number of bytes, or (_COUNTED) a length and that many bytes.
_PLAIN = {
    pickle.PROTO: 1, pickle.FRAME: 8, pickle.STOP: 0, pickle.MARK: 0, pickle.MEMOIZE: 0,
    pickle.NONE: 0, pickle.NEWTRUE: 0, pickle.NEWFALSE: 0,
    pickle.BININT: 4, pickle.BININT1: 1, pickle.BININT2: 2, pickle.BINFLOAT: 8,
    pickle.EMPTY_TUPLE: 0, pickle.TUPLE: 0, pickle.TUPLE1: 0, pickle.TUPLE2: 0, pickle.TUPLE3: 0,
}  # fmt: skip
_COUNTED = {
    pickle.SHORT_BINBYTES: struct.Struct("<B"), pickle.BINBYTES: struct.Struct("<I"),
    pickle.SHORT_BINUNICODE: struct.Struct("<B"), pickle.BINUNICODE: struct.Struct("<I"),
    pickle.LONG1: struct.Struct("<B"),
}  # fmt: skip


class _PlainUnpickler(pickle.Unpickler):
    def find_class(self, module: str, name: str, /) -> NoReturn:
        raise pickle.UnpicklingError(f"{module}.{name} is not allowed in a log entry")

    def persistent_load(self, pid: Any, /) -> NoReturn:
        raise pickle.UnpicklingError("persistent ids are not allowed in a log entry")


def load(file: IO[bytes]) -> Any:
    """Plain values from a file; pickle.UnpicklingError otherwise."""
    return loads(file.read())


def loads(data: bytes | str) -> Any:
    """Plain values from bytes; pickle.UnpicklingError otherwise."""
    plain = data if isinstance(data, bytes) else data.encode()
    check(plain)
    try:
        return _PlainUnpickler(io.BytesIO(plain)).load()
    except Exception as error:
        raise pickle.UnpicklingError(f"invalid log entry: {error}") from error


def check(data: bytes) -> None:
    """pickle.UnpicklingError unless the data is complete and has only a few allowed opcodes."""
    at = 0
    for _ in range(MAX_STEPS):
        step = data[at : at + 1]
        at = _after(data, step, at + 1)
        if at > len(data):
            raise pickle.UnpicklingError("cut short")
        if step == pickle.STOP:
            return
    raise pickle.UnpicklingError(f"more than {MAX_STEPS} steps")


def _after(data: bytes, step: bytes, at: int) -> int:
    """The offset of the next opcode."""
    if step in _PLAIN:
        return at + _PLAIN[step]
    form = _COUNTED.get(step)
    if form is None:
        raise pickle.UnpicklingError(f"step {step!r} is not allowed in a log entry")
    if at + form.size > len(data):
        raise pickle.UnpicklingError("cut short")
    return at + form.size + int(form.unpack_from(data, at)[0])


def dumps(value: object, protocol: int | None = None) -> bytes:
    """Pickle a value in our own protocol, whatever protocol the library asks for."""
    return pickle.dumps(value, PROTOCOL)


def install() -> None:
    """Make the library unpickle plain values only. Its modules call these functions through the
    module object, so replacing them there is enough, except for journal.py, which has its own name
    for ``loads``."""
    pysyncobj.pickle.load = load
    pysyncobj.pickle.loads = loads
    pysyncobj.pickle.dumps = dumps
    pysyncobj.journal.loads = loads
