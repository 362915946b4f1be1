"""The base class of objects that are hashed by a stand-in. It loads nothing else of `memoize`."""

from __future__ import annotations


class StandsFor:
    """Base class for clients and cached functions, which may be arguments or closure variables.

    Their attributes (sockets, threads) have no fingerprint, so `_stands_for` supplies a value to
    use instead. The name of the class is included, too: moving or renaming a subclass changes the
    keys of cached functions.
    """

    def _stands_for(self) -> object:
        raise NotImplementedError
