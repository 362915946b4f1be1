"""Lists the definitions that differ between two sources, each with its diff."""

from __future__ import annotations

import re
from collections.abc import Callable
from difflib import SequenceMatcher, unified_diff
from itertools import islice
from typing import Final, NamedTuple

from tiercluster.memoize.code.definitions import WHOLE_FILE, Source, hash_definitions

SIMILAR: Final = 0.6  # the share of common words, above which two definitions get one diff


class Place(NamedTuple):
    """The file and the name of a definition."""

    path: str
    name: str

    def __str__(self) -> str:
        return f"{self.name} in {self.path}" if self.name.isidentifier() else self.path


class Difference(NamedTuple):
    """A definition that was edited, moved, added or removed.

    Attributes:
        old: None if only the new code uses the definition, and likewise for ``new``.
        lines: A unified diff without file names. It is empty if the definition was only moved.
    """

    old: Place | None
    new: Place | None
    lines: tuple[str, ...]

    @property
    def heading(self) -> str:
        if self.old is None:
            return f"{self.new} (newly used)"
        if self.new is None:
            return f"{self.old} (no longer used)"
        if self.old == self.new:
            return str(self.new)
        return f"{self.new} (was {self.old}{'' if self.lines else ', and is otherwise the same'})"


def compare(old: Source, new: Source, renamed: dict[Place, Place]) -> list[Difference]:
    """Return all differences. ``renamed`` has old places whose new place is known."""
    old_texts = _texts_by_place(old)
    new_texts = _texts_by_place(new)

    # Pair each old definition with a new one. One that was moved keeps its name, while its old
    # place may now have an import. One that was renamed keeps most of its text.
    pairs = {before: after for before, after in renamed.items() if after in new_texts}

    def are_alike(before: Place, after: Place) -> bool:
        is_a_file = WHOLE_FILE in (before.name, after.name)
        return not is_a_file and _is_import(old_texts[before]) == _is_import(new_texts[after])

    criteria: list[Callable[[Place, Place], bool]] = [
        lambda a, b: a == b and are_alike(a, b),
        lambda a, b: a.name == b.name and are_alike(a, b),
        lambda a, b: a == b,
        lambda a, b: are_alike(a, b) and _are_similar(old_texts[a], new_texts[b]),
    ]
    unpaired = sorted(new_texts.keys() - pairs.values())
    for is_same in criteria:
        for before in sorted(old_texts.keys() - pairs.keys()):
            after = next((each for each in unpaired if is_same(before, each)), None)
            if after is not None:
                pairs[before] = after
                unpaired.remove(after)

    differences = []
    all_pairs: list[tuple[Place | None, Place | None]] = [
        *((place, pairs.get(place)) for place in sorted(old_texts)),
        *((None, place) for place in unpaired),
    ]
    for old_place, new_place in all_pairs:
        before_texts = old_texts[old_place] if old_place else []
        after_texts = new_texts[new_place] if new_place else []
        name = (old_place or new_place or Place("", "")).name
        if hash_definitions({name: before_texts}) != hash_definitions({name: after_texts}):
            differences.append(Difference(old_place, new_place, _diff(before_texts, after_texts)))
        elif old_place != new_place and before_texts:
            differences.append(Difference(old_place, new_place, ()))
    return differences


def _texts_by_place(source: Source) -> dict[Place, list[str]]:
    return {
        Place(path, name): list(texts)
        for path, definitions in source.items()
        for name, texts in definitions.items()
    }


def _is_import(texts: list[str]) -> bool:
    return all(text.startswith(("import ", "from ", "lazy ")) for text in texts)


def _are_similar(old_texts: list[str], new_texts: list[str]) -> bool:
    old_words, new_words = (re.findall(r"\w+", " ".join(each)) for each in (old_texts, new_texts))
    return SequenceMatcher(None, old_words, new_words).quick_ratio() >= SIMILAR


def _diff(old_texts: list[str], new_texts: list[str]) -> tuple[str, ...]:
    old_lines = [line for text in old_texts for line in text.split("\n")]
    new_lines = [line for text in new_texts for line in text.split("\n")]

    # Skip the two file names and the first position. Positions within a definition say little.
    lines = islice(unified_diff(old_lines, new_lines, lineterm=""), 3, None)
    return tuple(" ..." if line.startswith("@@") else line for line in lines)
