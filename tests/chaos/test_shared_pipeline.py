"""The example of a pipeline of DataFrames, started by the command that it documents."""

from __future__ import annotations

import re

import pytest

from tests import ROOT
from tests.harness.process import python_output
from tiercluster.cli.run.dev_plans import port_offsets
from tiercluster.common.ports import reserved_ports


@pytest.mark.slow
def test_each_step_is_computed_once_although_a_node_dies() -> None:
    pytest.importorskip("pandas")
    example = ROOT / "examples" / "shared_pipeline.py"
    with reserved_ports(port_offsets(3)) as port:
        said = python_output(example, timeout_s=300, PORT=str(port))
    after = said.partition("node n2 is killed")[2]
    assert sorted(re.findall(r"computes trips\((\d)\)", said)) == ["1", "2", "3"]
    assert said.count("computes revenue") == 3, said
    assert re.search(r"all report (\{[\d.]+\}): 6 steps.*\nand again \1: still 6 steps", after), (
        said
    )
