"""The engine against the histories of `engine_model`, with and without replicas."""

from __future__ import annotations

import pytest

from tests.unit.node.engine_model import (
    ShardAgainstHistories,
    WithReplicas,
)

TestAlone = pytest.mark.slow(ShardAgainstHistories.TestCase)
TestWithReplicas = WithReplicas.TestCase
