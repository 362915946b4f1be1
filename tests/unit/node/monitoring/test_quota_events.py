"""The dashboard names the namespace of a quota's event, which the event itself must not."""

from __future__ import annotations

from dataclasses import replace

from tests.chaos.fuzz.seeds import view
from tiercluster.node.monitoring.quota_events import with_namespace_names
from tiercluster.tiermap import LimitNamespace, MapState, TierMap, apply


def after_limits(secret: bytes, *limits: tuple[bytes, int]) -> MapState:
    state = MapState(map=TierMap(hash_secret=secret))
    for number, (name, size) in enumerate(limits):
        command = LimitNamespace(id=str(number), by="me", namespace=name, limit_bytes=size)
        state = apply(state, command)
    return state


def test_each_event_gets_the_name_of_its_namespace_if_that_is_still_known() -> None:
    longest = b"\xff" * 194
    state = after_limits(b"secret", (b"team", 5), (b"gone", 5), (longest, 5), (b"gone", 0))
    assert "team" not in repr(state.events)

    named = with_namespace_names(replace(view(), map=state.map, events=state.events))
    names = [dict(event.evidence).get("namespace") for event in named.events]
    assert names == ["team", None, r"\xff" * 194, None]


def test_a_name_cannot_be_guessed_from_an_event_without_the_secret_of_the_cluster() -> None:
    events = [after_limits(secret, (b"team", 5)).events[0] for secret in (b"a", b"b", b"")]
    first, second, without_secret = (dict(event.evidence).get("namespace_id") for event in events)
    assert first != second
    assert without_secret is None
