"""The check that nothing imports a test module."""

from __future__ import annotations

from pathlib import Path

import pytest

from .layout import main


@pytest.mark.parametrize(
    ("source", "status"),
    [
        ("from .test_ring import ring", 1),
        ("from . import test_ring", 1),
        ("from tests.unit import test_ring as ring", 1),
        ("def f(): import tests.unit.test_ring", 1),
        ("from tests.harness.cluster import wait_until", 0),
        ("from joblib.test import test_memory", 0),
    ],
)
def test_only_an_import_of_our_own_tests_fails_the_check(
    source: str, status: int, tmp_path: Path
) -> None:
    (tmp_path / "module.py").write_text(source)
    assert main(tmp_path) == status
