"""A node's warnings and errors explain themselves, because an event's name alone does not."""

from __future__ import annotations

import ast
from collections.abc import Iterator

from tests import ROOT

SERIOUS_LEVELS = {"warning", "error", "exception", "critical"}
EXPLANATORY_FIELDS = {"effect", "remedy", "because", "note"}


def _serious_events(source: str) -> Iterator[tuple[str, set[str | None]]]:
    """Yield the name and the fields of each warning or error that is logged as a named event."""
    for call in ast.walk(ast.parse(source)):
        match call:
            case ast.Call(func=ast.Attribute(attr=level), args=[ast.Constant(str(event))]):
                pass  # log.error("event", ...)
            case ast.Call(args=[ast.Constant(str(level)), ast.Constant(str(event))]):
                pass  # log("error", "event", ...)
            case _:
                continue

        is_named_event = event.isidentifier()  # Other messages are whole sentences.
        if level in SERIOUS_LEVELS and is_named_event:
            yield event, {keyword.arg for keyword in call.keywords}


def test_each_warning_or_error_says_what_it_means_or_what_to_do() -> None:
    events = [
        event
        for path in (ROOT / "tiercluster").rglob("*.py")
        for event in _serious_events(path.read_text(encoding="utf-8"))
    ]

    assert {"tier_tripped", "keys_not_renewed"} <= {name for name, _ in events}
    assert [name for name, fields in events if not fields & EXPLANATORY_FIELDS] == []
