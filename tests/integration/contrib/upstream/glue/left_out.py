"""A pytest plugin that skips the tests which `suites.py` leaves out, with their reasons."""

import json
import os

import pytest

LEFT_OUT = json.loads(os.environ["LEFT_OUT"])


def pytest_collection_modifyitems(items):
    for item in items:
        for part, reason in LEFT_OUT.items():
            if part in item.nodeid:
                item.add_marker(pytest.mark.skip(reason=reason))
