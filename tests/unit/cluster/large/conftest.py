"""The fixtures for large values on nodes in memory."""

from tests.harness.memory_parts import make, three

__all__ = ["make", "three"]
