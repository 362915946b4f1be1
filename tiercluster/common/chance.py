"""The client's own random number generator.

Drawing from the module `random` would change the numbers that a program gets after its
``random.seed``.
"""

from __future__ import annotations

from random import Random
from typing import Final

from tiercluster.platforms.portable import system

chance: Final = Random()

system.register_at_fork(after_in_child=chance.seed)  # or all workers would retry at the same time
