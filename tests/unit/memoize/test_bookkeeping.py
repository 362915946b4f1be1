"""A library's bookkeeping is not in the key of a model, but all that decides its results is."""

import json
import os
from importlib.util import find_spec

import pytest

from tests.harness.process import python_output
from tiercluster.memoize.reach.reach import fingerprint

from . import real_models

Pipeline = type("Pipeline", (), {"__module__": "transformers"})


class Classifier(Pipeline):
    def __init__(self, calls):
        self.call_count = calls

    def __call__(self, text):
        return text


class Numbering(Classifier):
    def __call__(self, text):
        return self.call_count, text


class Unrelated:
    __init__ = Classifier.__init__


@pytest.mark.parametrize(("kind", "keys"), [(Classifier, 1), (Numbering, 2), (Unrelated, 2)])
def test_a_listed_name_counts_only_in_another_class_or_a_subclass_that_reads_it(kind, keys):
    assert len({fingerprint(kind(calls)) for calls in (0, 1)}) == keys


@pytest.mark.slow
@pytest.mark.timeout(1800)
def test_real_models_keep_their_keys_after_use_and_under_another_hash_seed_until_they_change():
    for library in (
        "onnxruntime",
        "faiss",
        "lightgbm",
        "xgboost",
        "spacy",
        "sentence_transformers",
    ):
        if find_spec(library) is None:
            pytest.skip(f"{library} is not installed: uv pip install --group stack")
    outputs = (python_output(real_models.__file__, timeout_s=900, PYTHONHASHSEED=n) for n in "12")
    first, second = (json.loads(output.splitlines()[-1]) for output in outputs)
    faults = []
    for name, (new, used, *changed) in first.items():
        if first[name] != second[name]:
            faults.append(f"{name} differs among processes")
        if new != used:
            faults.append(f"{name} changes with use")
        if any(len(set(keys)) < len(keys) for keys in zip(used, *changed, strict=True)):
            faults.append(f"{name} keeps its key after a change")
    assert not faults, faults


def field(number, content):
    """Encode a short field of Protocol Buffers."""
    return bytes([number << 3 | 2, len(content)]) + content


def export(folder, operator, weight):
    """Write an ONNX model that applies an operator to an int8, which is in a file of its own."""
    location = field(13, field(1, b"location") + field(2, b"weights"))
    tensor = b"\x08\x01\x10\x03" + field(8, b"w") + location + b"\x70\x01"
    node = field(1, b"w") + field(2, b"y") + field(4, operator)
    graph = field(1, node) + field(5, tensor) + field(12, field(1, b"y"))
    folder.mkdir(exist_ok=True)
    (folder / "weights").write_bytes(bytes([weight]))
    (folder / "model.onnx").write_bytes(b"\x08\x08" + field(7, graph) + field(8, b"\x10\x0d"))
    return folder / "model.onnx"


@pytest.mark.slow
def test_real_onnx_sessions_count_by_the_files_that_they_have_loaded(tmp_path):
    load = pytest.importorskip("onnxruntime").InferenceSession

    def of_old_files(folder, operator, weight):
        path = export(tmp_path / folder, operator, weight)
        for file in path.parent.iterdir():
            os.utime(file, (0, 0))
        return load(path)

    key = fingerprint(first := of_old_files("a", b"Neg", 1))
    assert fingerprint(of_old_files("b", b"Neg", 1)) == key
    assert fingerprint(of_old_files("a", b"Abs", 1)) != key
    assert fingerprint(of_old_files("b", b"Neg", 2)) != key
    assert fingerprint(first) == key
    earlier, later = [load(export(tmp_path, operator, 1)) for operator in (b"Neg", b"Abs")]
    assert fingerprint(earlier) != fingerprint(later)
