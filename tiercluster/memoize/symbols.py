"""Symbols: the names of the things that go into a cache key, such as ``global shop.RATES``."""

from __future__ import annotations

from enum import Enum


class SymbolKind(Enum):
    """What a symbol refers to. Each value is the text with which such a symbol's label begins.

    Labels are hashed into keys and stored with results, so a change of these texts changes keys.
    """

    # Code
    FUNCTION = "function "
    CLASS = "class "
    MODULE = "module "
    DECORATOR_OPTIONS = "the options of "  # of a cached function that other code calls
    MEMOIZED_HELPER = "the memo of "  # a function under `functools.cache`
    PACKAGE_SOURCE = "source of the package "

    # Values that the code reads
    GLOBAL = "global "
    VARIABLE = "variable "  # in a closure, or in a package that is too large to analyze
    ATTRIBUTE = "attribute "
    DEFAULT = "default "
    OPTION = "option "

    # Inputs of a single call
    ARGUMENT = "argument "
    CODE = "code of "  # the code that an argument holds or selects
    FILE = "file "
    URL = "URL "
    ENVIRONMENT_VARIABLE = "environment variable "
    PACKAGE_VERSION = "package "
    GENERATOR = "state of the global generator of "
    SETTING = "setting "  # of a library, such as an option of pandas
    FUNCTION_RESULT = "result of "  # of a function in ``depends_on``

    OTHER = ""  # the name is the whole label, as in "the callable"


class Symbol(str):
    """The kind and the name of something that goes into a cache key.

    Like a member of a `StrEnum`, a symbol is also a string: the label that users see in
    explanations. It compares, sorts and prints as that label. Use ``kind`` and ``name`` to find out
    what a symbol refers to, and ``str(symbol)`` to get a plain string for hashing.

    For example, ``Symbol(SymbolKind.GLOBAL, "shop.RATES")`` has the label "global shop.RATES".
    """

    kind: SymbolKind
    name: str
    _unnumbered: Symbol | None = None

    def __new__(cls, kind: SymbolKind, name: str) -> Symbol:
        symbol = str.__new__(cls, kind._value_ + name)  # `value` is a slow property
        symbol.kind = kind
        symbol.name = name
        return symbol

    @classmethod
    def parse(cls, label: str) -> Symbol:
        """Restore a symbol from a label that was stored with a result."""
        kind = next(kind for kind in SymbolKind if label.startswith(kind.value))
        return cls(kind, label.removeprefix(kind.value))

    def numbered(self, number: int) -> Symbol:
        """Return the symbol for a further object of the same name, such as "class a.Point #2"."""
        symbol = Symbol(self.kind, f"{self.name} #{number}")
        symbol._unnumbered = self
        return symbol

    def without_number(self) -> Symbol:
        """Return the symbol on which `numbered` was called, or else this symbol."""
        return self._unnumbered or self
