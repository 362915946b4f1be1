"""Stores a large value that is in memory: as files, or as an entry if no disk takes the files."""

from __future__ import annotations

from tiercluster.errors import ValueTooLarge
from tiercluster.operations.compression import HEADER_BYTES, read_header
from tiercluster.operations.compressor import compress_if_worthwhile
from tiercluster.operations.interface import Commit, NotKept
from tiercluster.operations.steps import Procedure
from tiercluster.values.encodings import COMPRESSED
from tiercluster.values.envelopes import Large, in_one_entry
from tiercluster.values.pieces import view_of

from .compressed import CompressingUpload
from .context import TransferContext
from .transfer import DiskTooSlow
from .upload import NO_DISK, Upload


def store(
    context: TransferContext, encoded_key: bytes, value: Large, commit: Commit
) -> Procedure[int]:
    """Upload a large value as files, and return the version that ``commit`` returns.

    ``commit`` stores the description of those files under the key. See `Upload` for the errors.
    """
    storing = _store(context, encoded_key, value, commit)
    return context.uploads.run_in_turn(storing, context.timeout)


def _store(
    context: TransferContext, encoded_key: bytes, value: Large, commit: Commit
) -> Procedure[int]:
    """Upload a value as files and commit it, and return the new version.

    Some values go to files only for speed. If the disks do not take such a value, it is stored as
    an ordinary entry instead.
    """
    upload = Upload(
        context, encoded_key, value.metadata, may_be_entry=value.may_be_entry, id=value.id
    )
    try:
        if value.may_be_entry and context.uploads.has_stalled:
            raise NotKept(NO_DISK)
        return (yield from _upload(upload, value, commit))
    except (NotKept, ValueTooLarge) as error:
        if isinstance(error, DiskTooSlow):
            context.uploads.note_stall()
        if value.may_be_entry:
            splits_floats = value.metadata.splits_floats
            value = yield from compress_if_worthwhile(value, splits_floats=splits_floats)
        entry = in_one_entry(value)
        if entry is None:
            raise

    return (yield from commit(entry))


def _upload(upload: Upload, value: Large, commit: Commit) -> Procedure[int]:
    """Send a whole value, commit it, and return the new version."""
    if value.flags == COMPRESSED:  # Its header belongs into the manifest.
        start = view_of(value.buffers[0])
        header = read_header(start)
        yield from upload.send([start[HEADER_BYTES:], *value.buffers[1:]], is_whole_value=True)
        return (yield from upload.finish(header.flags, commit, header.size_bytes))

    sender = CompressingUpload(upload, splits_floats=value.metadata.splits_floats)
    yield from sender.send(value.buffers, is_whole_value=True)
    return (yield from sender.finish(value.flags, commit))
