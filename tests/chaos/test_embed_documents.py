"""The example that embeds documents on Dask, with a real model."""

from __future__ import annotations

import re
from importlib.util import find_spec

import pytest

from tests import ROOT
from tests.harness.process import python_output


@pytest.mark.slow
def test_only_new_documents_are_computed_after_a_broken_disk_and_a_crash() -> None:
    if not all(map(find_spec, ("distributed", "sentence_transformers"))):
        pytest.skip("needs the dependency group stack")
    said = python_output(ROOT / "examples" / "embed_documents.py", timeout_s=900)
    assert re.findall(r"(\d+) documents, (\d+) computed", said) == [("400", "400"), ("440", "40")]
    assert float(re.findall(r"had taken ([\d.]+) s", said)[0]) > 0
