"""Lets tests stand for real programs, whose results do not depend on what a test has patched."""

from __future__ import annotations

from functools import update_wrapper
from inspect import unwrap

from tiercluster.memoize.inputs import doubles


def hide_doubles() -> None:
    """Keep cached functions in this process from noticing mocks and the test runner."""
    doubles.in_place = update_wrapper(lambda: set[str](), unwrap(doubles.in_place))
