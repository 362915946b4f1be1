"""The client's calls, as generators that yield their I/O, shared by the sync and async clients."""
