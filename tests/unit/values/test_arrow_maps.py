"""Arrow data with maps comes back with its own schema, from CBOR and from a signed pickle."""

from __future__ import annotations

import io
from collections.abc import Callable
from typing import Any

import pyarrow
import pyarrow.parquet
import pytest

from tiercluster.memoize.pickles import pickling
from tiercluster.values.serialization import ValueCodec

COUNTS = pyarrow.map_(pyarrow.string(), pyarrow.int32())
NAMED = pyarrow.map_(
    pyarrow.field("word", pyarrow.string(), nullable=False, metadata={"language": "en"}),
    pyarrow.field("count", pyarrow.int32()),
    keys_sorted=True,
)
ENTRIES = [("a", 1), ("b", None)]
TABLE = pyarrow.table(
    {
        "id": [1, 2],
        "plain": pyarrow.array([ENTRIES, None], COUNTS),
        "named": pyarrow.array([ENTRIES, None], NAMED),
        "in_list": pyarrow.array([[ENTRIES], None], pyarrow.list_(NAMED)),
        "in_struct": pyarrow.array([None, {"m": ENTRIES}], pyarrow.struct([("m", COUNTS)])),
        "in_map": pyarrow.array([[(1, ENTRIES)], []], pyarrow.map_(pyarrow.int8(), COUNTS)),
        "of_lists": pyarrow.array(
            [[(1, [2])], []], pyarrow.map_("int8", pyarrow.list_(pyarrow.int8()))
        ),
    },
    metadata={"source": "test"},
)


def through_parquet(**options: Any) -> Any:
    file = io.BytesIO()
    pyarrow.parquet.write_table(TABLE, file, **options)
    return pyarrow.parquet.read_table(file)


def through_cbor(value: Any) -> Any:
    codec = ValueCodec("cbor")
    data, flags = codec.encode(value)
    return codec.decode(data, flags)  # type: ignore[arg-type]


def through_pickle(value: Any) -> Any:
    dump = pickling.dump(value, check_for_losses=True)
    return pickling.load(dump.stream, dump.arrays)


@pytest.mark.parametrize("store", [through_cbor, through_pickle])
@pytest.mark.parametrize(
    "make",
    [
        lambda: TABLE,
        lambda: TABLE.slice(1),
        lambda: TABLE.slice(0, 0),
        through_parquet,
        lambda: through_parquet(store_schema=False, use_compliant_nested_type=False),
    ],
)
def test_a_table_keeps_its_schema(make: Callable[[], Any], store: Callable[[Any], Any]) -> None:
    table = make()
    restored = store(table)
    assert restored.equals(table, check_metadata=True)
    assert str(restored.schema) == str(table.schema)
    assert [str(each.type) for each in restored.columns] == list(map(str, table.schema.types))


@pytest.mark.parametrize("store", [through_cbor, through_pickle])
def test_batches_columns_and_arrays_keep_their_types(store: Callable[[Any], Any]) -> None:
    table = through_parquet()
    (batch,) = table.to_batches()
    assert store(batch).equals(batch, check_metadata=True)
    for column in table["in_map"], table["plain"].chunk(0), TABLE["named"].chunk(0):
        restored = store(column)
        assert restored.equals(column)
        assert str(restored.type) == str(column.type)
