"""The client's own random numbers. Drawing from the module `random` would change the numbers that a
program gets after its ``random.seed``."""

from __future__ import annotations

import os
from random import Random
from typing import Final

chance: Final = Random()

os.register_at_fork(after_in_child=chance.seed)  # or all workers would retry at the same moments
