"""Represents an encoded value as a list of pieces, some of which are produced only on demand.

Encoding a large value all at once would need as much memory again as the value itself. So an
encoded value is a list of pieces. A piece is either a buffer, such as the memory of an array, or a
`Deferred` one, of which only the size is known. Whoever writes a deferred piece makes it with
`view_of`, and drops it before making the next.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Final, Self

from xxhash import xxh3_64_intdigest

from tiercluster.errors import CannotWrite

Buffer = bytes | bytearray | memoryview  # flat, so that `len` counts its bytes

PIECE_BYTES: Final = 2**20  # the usual size of a deferred piece

_CHANGED_MESSAGE = "the value was changed while it was being stored; store a copy of it instead"


@dataclass(frozen=True, slots=True)
class Deferred:
    """A piece that is encoded anew each time that it is needed.

    Attributes:
        make: Returns the bytes.
        checksum: The XXH3 hash of the bytes, if they were made before in order to measure them.
    """

    size_bytes: int
    make: Callable[[], Buffer]
    checksum: int | None = None

    @classmethod
    def like(cls, data: Buffer, make: Callable[[], Buffer]) -> Self:
        """Return a piece that stands for ``data``, which ``make`` can produce again."""
        return cls(len(data), make, xxh3_64_intdigest(data))

    def __len__(self) -> int:
        return self.size_bytes

    def __bytes__(self) -> bytes:
        return bytes(view_of(self))


Piece = Buffer | Deferred


def view_of(piece: Piece) -> memoryview:
    """Return the bytes of a piece, encoding them now if the piece is deferred.

    Raises:
        CannotWrite: Another thread or task has changed the value since it was encoded.
    """
    if not isinstance(piece, Deferred):
        return memoryview(piece)

    try:
        data = piece.make()
    except (TypeError, ValueError, struct.error) as error:
        raise CannotWrite(_CHANGED_MESSAGE) from error

    has_other_checksum = piece.checksum is not None and piece.checksum != xxh3_64_intdigest(data)
    if has_other_checksum or len(data) != piece.size_bytes:
        raise CannotWrite(_CHANGED_MESSAGE)
    return memoryview(data)


def joined(pieces: Sequence[Piece]) -> bytes:
    """Return the bytes of all pieces together."""
    return b"".join([view_of(piece) if isinstance(piece, Deferred) else piece for piece in pieces])


def views_for_sampling(pieces: Sequence[Piece], step_bytes: int) -> Iterator[memoryview]:
    """Yield the contents of the pieces, for a caller that only looks at samples of them.

    Ordinary buffers cost nothing, so all of them are yielded. Deferred pieces have to be encoded
    first, so only about one of them is yielded for every ``step_bytes``.
    """
    bytes_since_sample = step_bytes  # so that the first deferred piece is included
    for piece in pieces:
        if not isinstance(piece, Deferred):
            yield memoryview(piece)
            continue

        if bytes_since_sample >= step_bytes:
            bytes_since_sample = 0
            yield view_of(piece)
        bytes_since_sample += len(piece)
