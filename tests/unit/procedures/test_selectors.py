"""A selector covers exactly its keys, and a malformed one is refused."""

from __future__ import annotations

from fnmatch import fnmatchcase

import pytest

from tiercluster.cluster.protocol.messages import DeletePrefix
from tiercluster.common import codec
from tiercluster.contrib.keys import KeyGlob
from tiercluster.errors import InvalidKey
from tiercluster.node.store.ledger.suspended import ChangedKeys
from tiercluster.operations.selectors import EVERYTHING, MAX_FILTER_BYTES, Selection, selects
from tiercluster.values.keys import CATALOG, UPLOADS, Space

SPACE = Space(b"n")
START = SPACE.starting_with("u:")
KEYS = ["u:", "u:1", "u:é", "u:1:cart", "v:1"]


@pytest.mark.parametrize(
    ("selection", "selected"),
    [
        (Selection(START), KEYS[:4]),
        (Selection(START, ""), ["u:"]),
        (Selection(START, "?"), ["u:1", "u:é"]),
        (Selection(START, "*", ":"), KEYS[:3]),
        (Selection(START, excluded="1"), ["u:", "u:é", "u:1:cart"]),
    ],
)
def test_a_selector_covers_only_its_keys(selection: Selection, selected: list[str]) -> None:
    assert [key for key in KEYS if selects(selection.encode(), SPACE.encode_key(key))] == selected


def test_everything_spares_only_locks_and_upload_leases() -> None:
    for space in (SPACE, SPACE.tags(), Space(CATALOG), Space(b"")):
        assert selects(EVERYTHING, space.encode_key("\0lock:k"))
    for space in (SPACE.locks(), Space(UPLOADS)):
        assert not selects(EVERYTHING, space.encode_key("k"))


def test_merged_selectors_cover_all_that_they_did() -> None:
    patterns = [Selection(START + b"%d" % number, "?").encode() for number in range(9)]
    changes = ChangedKeys(prefixes=dict.fromkeys(patterns, 5) | {EVERYTHING: 1})
    changes.merge_prefixes()
    assert changes.prefixes.keys() == {EVERYTHING, START}


def test_a_long_pattern_is_refused() -> None:
    with pytest.raises(InvalidKey):
        Selection(START, "?" * (MAX_FILTER_BYTES + 1)).encode()


@pytest.mark.parametrize(
    "selector", [b"", b"\xff", EVERYTHING + b"\5", b"\xff\1\0\0?", b"\xff\xff\1\0" + bytes(257)]
)
def test_a_malformed_selector_is_refused(selector: bytes) -> None:
    with pytest.raises(ValueError, match=r"selector|prefix|key"):
        codec.record(DeletePrefix).unpack([selector, 0])


@pytest.mark.parametrize(
    "glob", ["[!a]", "[^a]", "[]a]", "[!]]", "[!]", "*[", "*\\", "[a-c]", "[a-]"]
)
def test_a_glob_of_a_framework_follows_fnmatch(glob: str) -> None:
    for key in [*"ab^![]-\\", "[!]"]:
        assert KeyGlob(glob).matches(key) == fnmatchcase(key, glob), key
