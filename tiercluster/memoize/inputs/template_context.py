"""Detects that a Jinja template reads what Flask has put into its context, such as ``g``.

The function's own code does not name those variables, so its key cannot tell one visitor from the
next.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from types import FunctionType
from typing import Any

from tiercluster.memoize.hidden_inputs import HiddenInput

from .active_watches import active_watches
from .watching import Watch

# Flask and its usual extensions offer these to every template.
_NAMES = frozenset(
    ("g", "request", "session", "config", "current_user", "get_flashed_messages", "csrf_token")
)
_MODULES = ("flask", "werkzeug")


def wrap_resolve(resolve: Callable[[Any, str], Any]) -> Callable[[Any, str], Any]:
    """Wrap the method with which a compiled template gets each of its variables."""

    def watched(context: Any, key: str) -> Any:
        value = resolve(context, key)
        if key in _NAMES and _is_from_flask(value):
            for watch in active_watches():
                watch.flask_variables.add(key)
        return value

    return watched


def _is_from_flask(value: Any) -> bool:
    definitions = (value,) if type(value) is FunctionType else type(value).__mro__
    return any(str(each.__module__).startswith(_MODULES) for each in definitions)


def find_hidden_inputs(watch: Watch) -> Iterator[HiddenInput]:
    """Yield a hidden input for each such variable that a template of a finished run has read."""
    for name in sorted(watch.flask_variables):
        yield HiddenInput(
            f"its template reads Flask's {name}, which is no part of the key",
            "Give the function an argument for each value that the template takes from Flask",
            name=f"flask.{name}",
        )
