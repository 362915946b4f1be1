import pytest

from tiercluster.memoize.symbols import Symbol, SymbolKind


def test_a_symbol_equals_its_label_and_converts_to_a_plain_string() -> None:
    symbol = Symbol(SymbolKind.GLOBAL, "shop.RATES")

    assert symbol == "global shop.RATES"
    assert type(str(symbol)) is str  # only a plain string can be hashed into a key


@pytest.mark.parametrize("kind", SymbolKind)
def test_the_kind_and_the_name_can_be_restored_from_a_stored_label(kind: SymbolKind) -> None:
    label = str(Symbol(kind, "shop.price"))

    restored = Symbol.parse(label)

    assert (restored.kind, restored.name) == (kind, "shop.price")


def test_a_numbered_symbol_keeps_its_kind_and_remembers_the_original() -> None:
    original = Symbol(SymbolKind.CLASS, "shop.Order")

    second = original.numbered(2)

    assert second == "class shop.Order #2"
    assert second.kind is SymbolKind.CLASS
    assert second.without_number() == original
    assert original.without_number() == original
