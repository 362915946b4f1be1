"""A store finds the result that a record describes, and takes nothing else for a record."""

from __future__ import annotations

from dataclasses import replace

import pytest

from tiercluster.common import codec
from tiercluster.memoize.catalog.entry_keys import catalog_keys_for
from tiercluster.memoize.catalog.records import MAX_SYMBOLS, NO_TOKENS, CodeVersion, Record
from tiercluster.operations.record_subjects import (
    LONG_RETENTION_S,
    SHORT_RETENTION_S,
    Subject,
    subject_of,
)
from tiercluster.values.keys import namespaced_key

RECORD = Record(
    namespace=b"team",
    function="f",
    key=b"result",
    version="",
    arguments="x=1",
    size_bytes=5,
    stored_at=1e9,
    cost_s=0.0,
    ttl_s=None,
    tokens=NO_TOKENS,
    inputs=(),
)
RECORD_KEY = catalog_keys_for(b"team", "f:").record(b"result")
RESULT_KEY = namespaced_key(b"team", b"result")
MOST_DIGESTS = (("name", b"hash"),) * MAX_SYMBOLS


def stored(entry: Record | CodeVersion) -> bytes:
    return codec.dumps(codec.to_plain(entry))


@pytest.mark.parametrize(
    ("record", "retention_s"),
    [
        (RECORD, SHORT_RETENTION_S),
        (replace(RECORD, cost_s=60.0), LONG_RETENTION_S),
        (replace(RECORD, inputs=MOST_DIGESTS, busy_s=1.0, batch_size=3), SHORT_RETENTION_S),
    ],
    ids=["cheap", "costly", "longest"],
)
def test_a_record_names_its_result(record: Record, retention_s: float) -> None:
    assert subject_of(RECORD_KEY, stored(record)) == Subject(RESULT_KEY, retention_s)


@pytest.mark.parametrize(
    "value",
    [
        b"",
        b"\xff",
        b"17",
        stored(CodeVersion(MOST_DIGESTS)),
        stored(replace(RECORD, namespace=b"other")),
        stored(replace(RECORD, key=b"")),
    ],
    ids=["tombstone", "not CBOR", "counter", "code version", "other namespace", "no key"],
)
def test_other_entries_of_the_catalog_describe_nothing(value: bytes) -> None:
    assert subject_of(RECORD_KEY, value) is None


def test_a_value_outside_the_catalog_is_no_record() -> None:
    assert subject_of(namespaced_key(b"team", b"copy"), stored(RECORD)) is None
