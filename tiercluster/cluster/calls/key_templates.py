"""Templates of keys, such as ``"price:{shop}:{item}"``: other arguments make another key.

| argument | in the key |
| --- | --- |
| an int, a float, a bool, None | as Python prints it |
| text | as it is, but ``%3A`` for a colon and so for the template's other punctuation |
| text that reads like the first row | ``%s`` before it: ``"12"`` is ``%s12`` |
| with a format (``{id!s}``, ``{day:%Y}``) | that text, with punctuation as above |
| anything else | ``%h`` and its fingerprint |

If that is empty or too long for a key, each field is ``%k`` and the fingerprint of the whole.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from string import Formatter
from typing import Any, NamedTuple

from tiercluster.cluster.fingerprints import fingerprint
from tiercluster.cluster.keys import encode_text
from tiercluster.cluster.wire import MAX_KEY_BYTES

_PRINTED = (int, float, bool, type(None))
_AS_PRINTED = re.compile(r"None|True|False|nan|-?(inf|[0-9]+(\.[0-9]+)?(e[-+][0-9]+)?)")
_PUNCTUATION = re.compile(r"[^\w%]|_")


class _Converted(NamedTuple):
    text: str


class KeyTemplate(Formatter):
    """``head``: what all its keys begin with. ``is_distinct``: whether that sets them apart from
    keys that were made in other ways."""

    def __init__(self, template: str) -> None:
        """ValueError if the end of a field could not be seen in a key."""
        self._template = template
        self._texts = [""]  # around the fields
        for text, field, _, _ in self.parse(template):
            self._texts[-1] += text
            self._texts += [] if field is None else [""]
        if not all(map(_PUNCTUATION.search, self._texts[1:-1])):
            raise ValueError(f"{template!r} needs a colon or other punctuation between its fields")
        self.head = self._texts[0]
        self.is_distinct = len(self._texts) == 1 or bool(_PUNCTUATION.search(self.head))
        self._marks = re.escape("".join({":", *_PUNCTUATION.findall("".join(self._texts))}))
        # Lone surrogates would be encoded to the bytes of other characters.
        self._unsafe = re.compile(f"[%{self._marks}\ud800-\udfff]")

    def pattern(self) -> str:
        """A regular expression for all keys that this template makes."""
        return f"[^{self._marks}]*".join(map(re.escape, self._texts))

    def filled(self, args: Sequence[Any], named: Mapping[str, Any], suffix: str) -> str:
        key = self.vformat(self._template, args, named)
        if not 0 < len(encode_text(key + suffix)) <= MAX_KEY_BYTES:  # visitors choose arguments
            key = f"%k{fingerprint(key)}".join(self._texts)
        return key + suffix

    def convert_field(self, value: Any, conversion: str | None) -> Any:
        return _Converted(super().convert_field(value, conversion)) if conversion else value

    def format_field(self, value: Any, format_spec: str) -> str:
        if type(value) is _Converted:
            return self._escaped(format(value.text, format_spec))
        if format_spec or type(value) in _PRINTED:
            return self._escaped(format(value, format_spec))
        if type(value) is not str:
            return f"%h{fingerprint(value)}"
        return ("%s" if _AS_PRINTED.fullmatch(value) else "") + self._escaped(value)

    def _escaped(self, text: str) -> str:
        return self._unsafe.sub(lambda found: _quoted(found[0]), text)


def _quoted(character: str) -> str:
    return "".join(f"%{byte:02X}" for byte in character.encode("utf-8", "surrogatepass"))
