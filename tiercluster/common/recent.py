"""A mapping of limited size, for what is only worth remembering while it is recent."""

from __future__ import annotations

from collections import OrderedDict
from contextlib import suppress


class Recent[K, V]:
    """Keeps the ``most`` items that were put last. Threads may share it without a lock."""

    def __init__(self, most: int) -> None:
        self._most = most
        self._items: OrderedDict[K, V] = OrderedDict()

    def __len__(self) -> int:
        return len(self._items)

    def get(self, key: K) -> V | None:
        return self._items.get(key)

    def put(self, key: K, value: V) -> None:
        self._items[key] = value
        with suppress(KeyError):  # another thread has removed it
            self._items.move_to_end(key)
            while len(self._items) > self._most:
                self._items.popitem(last=False)
