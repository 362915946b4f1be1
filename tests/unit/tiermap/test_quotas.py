"""The quotas in the map."""

from __future__ import annotations

import pytest

from tiercluster.tiermap import (
    MAX_QUOTAS,
    LimitNamespace,
    MapState,
    OutcomeCode,
    apply,
    decode_state,
    encode_state,
)
from tiercluster.values.keys import MAX_USER_NAMESPACE_BYTES, TAGS_MARK


def limited(state: MapState, name: bytes, size: int) -> MapState:
    id = str(len(state.outcomes))
    return apply(state, LimitNamespace(id=id, by="me", namespace=name, limit_bytes=size))


def test_a_limit_is_set_changed_and_removed() -> None:
    state, name = MapState(), b"a" * MAX_USER_NAMESPACE_BYTES
    for size in (5, 5, 7, 0, 0):
        state = decode_state(encode_state(limited(state, name, size)))
        assert state.map.quotas == (((name, size),) if size else ())
    assert [event.to_state for event in state.events] == ["LIMITED", "LIMITED", "UNLIMITED"]


def test_only_so_many_namespaces_have_a_limit() -> None:
    state = MapState()
    for number in range(MAX_QUOTAS + 1):
        state = limited(state, b"%d" % number, 1)
    assert state.outcomes[-1].code is OutcomeCode.REFUSED
    assert limited(state, b"0", 2).outcomes[-1].code is OutcomeCode.DONE


@pytest.mark.parametrize("name", [TAGS_MARK, b"a" * (MAX_USER_NAMESPACE_BYTES + 1)])
def test_only_a_namespace_of_users_can_have_a_limit(name: bytes) -> None:
    with pytest.raises(ValueError, match=r"NUL|bytes"):
        limited(MapState(), name, 1)
