"""Large values of a few kilobytes, so that tests and worlds can afford many."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import Any
from unittest.mock import patch

from tiercluster.client import copies
from tiercluster.cluster.large import download, transfer, upload
from tiercluster.node.store.parts import service
from tiercluster.operations import compression, parts
from tiercluster.procedures import files
from tiercluster.values import envelopes, serialization

PART_PIECES = 4
RELAYED_PIECES = 2
FRAMES_PER_PIECE = 4


@contextmanager
def small_parts(piece_bytes: int, *more: tuple[Any, str, Any]) -> Iterator[None]:
    """Shrink pieces to ``piece_bytes``, and apply the patches in ``more``.

    As in the product, a value of more than eight pieces is large; a part has at most four. Only
    this process is patched, so the nodes must run in it.
    """
    changes = [
        (parts, "PIECE_BYTES", piece_bytes),
        (compression, "FRAME_BYTES", piece_bytes // FRAMES_PER_PIECE),
        *((module, "PART_PIECES", PART_PIECES) for module in (parts, upload, service)),
        *((module, "RELAYED_PIECES", RELAYED_PIECES) for module in (transfer, download, service)),
        (copies, "MAX_STEP_PIECES", 2 * PART_PIECES),
        *(
            (module, "MAX_VALUE_BYTES", 8 * piece_bytes)
            for module in (serialization, envelopes, files)
        ),
        *more,
    ]
    with ExitStack() as stack:
        for change in changes:
            stack.enter_context(patch.object(*change))
        yield
