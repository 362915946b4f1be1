"""What the arguments of a call choose in the function's variables, as in ``documents[number]``.

The function's reach leaves that out, so it is an input of the call and not of the version. It is
read into a small reach of its own. If it holds code, the function's reach is *widened* by that
code, because what counts of one function can depend on what another reads or writes.
"""

from __future__ import annotations

from collections.abc import Hashable, Mapping
from typing import Any, Final, NamedTuple

from tiercluster.common.recent import Recent
from tiercluster.memoize.code.bytecode import digest_of

from .reach import Reach
from .selections import is_key
from .texts import imports_in, uses_in

MAX_CHOICES: Final = 256  # whose fingerprints one function remembers, and as many widened reaches


class Chosen(NamedTuple):
    """What one set of keys has chosen.

    Attributes:
        code: The function's reach, widened if necessary.
        data: The reach that holds the chosen values.
        inputs: What these add to the function's reach, by label.
    """

    code: Reach
    data: Reach
    inputs: Mapping[str, bytes]


class Choices:
    """Reads what calls choose, for as long as the function's ``reach`` is current."""

    def __init__(self, reach: Reach) -> None:
        self.reach = reach
        routes = (route for choice in reach.choices.values() for route in choice.pending)
        self._names = sorted({step.key for route in routes for step in route if step.is_variable})
        self._chosen: dict[Hashable, Chosen] = {}
        self._widened: Recent[Hashable, Reach] = Recent(MAX_CHOICES)

    def of(self, arguments: Mapping[str, Any]) -> Chosen:
        """Return what these arguments choose. `UnknownVariable` as in `reach_of`."""
        keys = {name: arguments[name] for name in self._names if is_key(arguments[name])}
        identity = *keys.items(), *map(type, keys.values())  # 1.0 equals 1, but is no index
        chosen = self._chosen.get(identity)
        if chosen is None or not (chosen.data.is_current() and self._is_current(chosen.code)):
            chosen = self._read(keys)
            self._remember(identity, chosen)
        return chosen

    def _remember(self, identity: Hashable, chosen: Chosen) -> None:
        """Add a choice, and forget those that would keep deleted values alive.

        A program may load one large table after another, and delete each after its call. Checking
        all choices is slow, so that happens only if the oldest or the latest is outdated."""
        kept = self._chosen.copy()  # other threads may be reading it
        known = list(kept.values())
        if not all(old.data.route_guards.hold() for old in known[:1] + known[-1:]):
            kept = {key: old for key, old in kept.items() if old.data.route_guards.hold()}
        kept[identity] = chosen
        if len(kept) > MAX_CHOICES:
            del kept[next(iter(kept))]
        self._chosen = kept

    def _is_current(self, code: Reach) -> bool:
        return code is self.reach or code.widened_guards.hold()

    def _read(self, keys: Mapping[str, Any]) -> Chosen:
        data = self.reach.chosen_by(keys)
        code = self._widened_by(data, frozenset()) if data.unfollowed else self.reach
        if texts := frozenset(text for text in data.strings if _names_something(text, code)):
            code = self._widened_by(data, texts)
        if code is self.reach:
            return Chosen(code, data, data.symbols)
        added = digest_of(sorted(code.counted.items() - self.reach.counted.items()))
        label = f"code of {' and '.join(data.symbols)}"
        data = code.chosen_by(keys)  # with the labels that the added code has given to sentinels
        return Chosen(code, data, {**data.symbols, label: added})

    def _widened_by(self, data: Reach, texts: frozenset[str]) -> Reach:
        identity = texts, *(id(definition) for definition, _ in data.unfollowed)
        code = self._widened.get(identity)  # which keeps those definitions alive
        if code is None or not self._is_current(code):
            code = self.reach.widened(data, texts)
            self._widened.put(identity, code)
        return code


def _names_something(text: str, reach: Reach) -> bool:
    """Return whether a library may look up a global or a definition by this string."""
    known = reach.origin.root.__globals__
    uses = uses_in([text], reach.spoken)
    return any(use.name in known for use in uses) or any(imports_in([text]))
