"""One run of a program: ``python -m tests.compatibility.corpus.program GROUP DIRECTORY CACHE...``.

Each case gets a fork for each cache, so that none finds what another has imported or changed. That
fork writes its `Observation` into DIRECTORY.
"""

from __future__ import annotations

import inspect
import json
import logging
import os
import signal
import sys
from collections.abc import Callable
from importlib import import_module
from logging.handlers import BufferingHandler
from pathlib import Path
from typing import Any, NamedTuple

import diskcache
import joblib
import numpy
import pandas

from tiercluster import Client, local

from .cases import SECRET, VARIANTS, Case

CASE_TIMEOUT_S = 600  # on a busy machine
MAX_WARNINGS = 100
NONE, LOCAL, CLUSTER = "no cache", "local()", "three nodes"
# They are relative to the working directory, which has the inputs.
DECORATORS: dict[str, Callable[[], Any]] = {
    NONE: lambda: lambda function: function,
    LOCAL: lambda: local("../local", timeout=CASE_TIMEOUT_S).cached,
    CLUSTER: lambda: Client.from_env(hmac_key=os.environ[SECRET], timeout=CASE_TIMEOUT_S).cached,
    "joblib": lambda: joblib.Memory("../joblib", verbose=0).cache,
    "diskcache": lambda: diskcache.Cache("../diskcache").memoize(),
}


class Observation(NamedTuple):
    """What the calls of one case did. ``values``: one for each variant; ``runs``: of its code."""

    values: list[str]
    runs: int
    warnings: list[str]
    error: str = ""


def path_of(directory: Path, case: str, cache: str) -> Path:
    return directory / f"{case}, {cache}.json"


def _spelled_out(value: Any) -> Any:
    """With all types and all contents, which the `repr` of an array or a table leaves out."""
    if isinstance(value, pandas.DataFrame | pandas.Series):
        return type(value), str(value.dtypes), value.to_csv()
    if isinstance(value, numpy.ndarray):
        return type(value), value.dtype, value.tolist()
    if isinstance(value, list | tuple):
        return type(value), [*map(_spelled_out, value)]
    return type(value), value


def _observe(case: Case, cache: str) -> Observation:
    code = inspect.unwrap(case.function).__code__
    frames = []
    values = []
    log = BufferingHandler(MAX_WARNINGS)
    logging.getLogger("tiercluster").addHandler(log)
    function = DECORATORS[cache]()(case.function)
    for variant in VARIANTS:
        sys.settrace(lambda frame, *_: frames.append(frame) if frame.f_code is code else None)
        result = case.call(function, variant)
        sys.settrace(None)
        values.append(repr((type(result), _spelled_out(case.view(result)))))
    return Observation(values, len(frames), [record.getMessage() for record in log.buffer])


def _report(case: Case, cache: str, path: Path) -> None:
    signal.alarm(CASE_TIMEOUT_S)
    try:
        observation = _observe(case, cache)
    except Exception as error:  # noqa: BLE001 - whatever a cache or a library raises
        observation = Observation([], 0, [], repr(error))
    path.write_text(json.dumps(observation))


def main(group: str, directory: str, *caches: str) -> None:
    for case in import_module(f"{__package__}.groups.{group}").CASES:
        for cache in caches:
            path = path_of(Path(directory), case.name, cache)
            path.write_text(json.dumps(Observation([], 0, [], "it crashed or hung")))
            if (child := os.fork()) == 0:
                try:
                    _report(case, cache, path)
                finally:
                    os._exit(0)
            os.waitpid(child, 0)


if __name__ == "__main__":
    main(*sys.argv[1:])
