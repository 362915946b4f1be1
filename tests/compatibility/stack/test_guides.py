"""Runs the code of each guide against the framework that it is about."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from tests.harness.pages import DOCS, asserting, blocks_of, left_to, python_of

from .isolated import run_isolated

pytestmark = pytest.mark.root

# This follows the code of a guide, and uses the workers that it has started.
CLASSES = """
import dataclasses, os

@dataclasses.dataclass
class Point:
    x: int
    token: bytes = b""

    def stamped(self):
        return Point(self.x, os.urandom(8))

@cache.cached
def stamp(point):
    return Point(point.x).stamped()

def check(remotely):
    assert stamp(Point(1)) == remotely(stamp, Point(1))
    assert remotely(stamp, Point(2)) == remotely(stamp, Point(2)) == stamp(Point(2))
    before = stamp(Point(1))
    assert stamp.invalidate(Point(1))
    assert before != remotely(stamp, Point(1)) == stamp(Point(1))
"""
DASK = """
if __name__ == "__main__":
    with distributed.Client(n_workers=1, dashboard_address=None) as dask:
        check(lambda function, point: dask.submit(function, point, pure=False).result())
"""
RAY = """
check(lambda function, point: ray.get(ray.remote(lambda x: function(x)).remote(point)))
awaiting = tiercluster.async_connect()

@ray.remote
class Stamper:
    @awaiting.cached(ignore=["self"])
    async def awaited(self, x):
        return Point(x, os.urandom(8))

    @cache.cached(ignore=["self"])
    def plain(self, x):
        return Point(x, os.urandom(8))

    async def both(self, x):
        return await self.awaited(x), self.plain(x)

actors = Stamper.remote(), Stamper.remote()
first, second = (ray.get(actor.both.remote(1)) for actor in actors)
assert first == second
"""
SPARK = "check(lambda function, x: spark.sparkContext.parallelize([x]).map(function).collect()[0])"
JOBLIB = "check(lambda function, x: joblib.Parallel(2)([joblib.delayed(function)(x)])[0])"
SCRIPTS = {
    "distributed": ("Dask", CLASSES + DASK),
    "ray": ("Ray", CLASSES + RAY),
    "pyspark": ("Spark", CLASSES + SPARK),
}


@pytest.mark.parametrize("library", SCRIPTS)
def test_the_script_of_a_guide_does_what_it_says(library: str, tmp_path: Path) -> None:
    heading, checks = SCRIPTS[library]
    code = python_of(DOCS / "integrations/workers.md", heading) + checks
    run_isolated(library, code, tmp_path, nodes=1)


def test_the_dataset_of_the_pytorch_guide_is_computed_once(tmp_path: Path) -> None:
    run_isolated("torch", asserting(blocks_of(DOCS / "integrations/pytorch.md")[1].code), tmp_path)


BEFORE_MODEL = """
import logging.handlers, os
os.environ.update(HF_HUB_CACHE={models!r}, HF_HUB_OFFLINE="1")
logging.getLogger("tiercluster").addHandler(log := logging.handlers.BufferingHandler(100))
"""
AFTER_MODEL = """
assert cache.functions()[0].hits == {hits}
assert not log.buffer, [record.getMessage() for record in log.buffer]
"""


@pytest.mark.parametrize("page", ["integrations/pytorch.md", "integrations/language-models.md"])
def test_the_model_of_a_guide_hits_in_the_next_run(page: str, tmp_path: Path) -> None:
    hub = pytest.importorskip("huggingface_hub")
    code = asserting(blocks_of(DOCS / page)[0].code)
    (name,) = re.findall(r'NAME = "(.+)"', code)
    # The script itself has no network.
    hub.snapshot_download(name, allow_patterns=["*.json", "*.txt", "model.safetensors"])
    start = BEFORE_MODEL.format(models=hub.constants.HF_HUB_CACHE)
    for hits in (0, 1):
        run_isolated("transformers", start + code + AFTER_MODEL.format(hits=hits), tmp_path)


def test_the_workers_of_joblib_use_the_classes_of_the_script(tmp_path: Path) -> None:
    start = "import joblib, tiercluster\ncache = tiercluster.local()"
    run_isolated("joblib", start + CLASSES + JOBLIB, tmp_path)


RERUNS = """
from streamlit.testing.v1 import AppTest
from tests.compatibility.stack.usage import usage

app = AppTest.from_file("app.py", default_timeout=300)
assert [app.run().caption[0].value for _ in range(3)] == ["never computed", "hit", "hit"]
before = usage()
for _ in range(25):
    assert app.run().metric[0].value == "285"
assert (after := usage()) == before, (before, after)
assert app.button[0].click().run().caption[0].value == "invalidated"
"""


def test_the_streamlit_app_hits_and_opens_nothing_when_it_is_rerun(tmp_path: Path) -> None:
    # The server keeps the globals of old runs until it collects them; here they all stay.
    keep = "\nst.session_state.setdefault('clients', []).append(cache)"
    (tmp_path / "app.py").write_text(
        python_of(DOCS / "integrations/notebooks.md", "Streamlit") + keep
    )
    run_isolated("streamlit", RERUNS, tmp_path)


KERNELS = """
import nbclient
from nbformat.v4 import new_code_cell, new_notebook

for hits in (0, 1):
    sources = [*CELLS, f"assert cache.functions()[0].hits == {hits}"]
    notebook = nbclient.execute(new_notebook(cells=[*map(new_code_cell, sources)]))
    tables = [output.data["text/html"] for output in notebook.cells[-2].outputs]
    for table, text in zip(tables, ("timeout", "total(limit)", "1000", "time saved"), strict=True):
        assert text in table, table
"""


def test_the_notebook_shows_tables_and_hits_in_a_new_kernel(tmp_path: Path) -> None:
    cells = [
        asserting(code)
        for code in left_to("test_the_notebook_shows_tables_and_hits_in_a_new_kernel")
    ]
    run_isolated("nbclient", KERNELS.replace("CELLS", repr(cells)), tmp_path)
