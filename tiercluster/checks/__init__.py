"""Checkers for recorded answers of a cluster. Pure functions.

They know what the cluster promises, not how it works, so they share none of its mistakes.
"""

from .lincheck import INF, Engine, HistoryOp, Model, TooConcurrent, cache, check, jit, register
from .promise import Breach, breaches

__all__ = [
    "INF",
    "Breach",
    "Engine",
    "HistoryOp",
    "Model",
    "TooConcurrent",
    "breaches",
    "cache",
    "check",
    "jit",
    "register",
]
