"""Fuzzes the reader of values with well-formed input, in a child process with limits.

    python -m tests.chaos.fuzz.values --seconds 1200

A finding is a value that ends the reader, raises anything but SerializationError, takes time or
memory out of proportion to its size, runs the application's code, imports a module, or can be
written again but then not read. `value_grammar` builds the values; with ``--library``, they are
variations of that library's samples. An array, a table or an image that is read then goes through
`value_uses`, and is a finding if that ends or stalls the reader, or shows a contradiction.
"""

from __future__ import annotations

import argparse
import faulthandler
import importlib
import os
import resource
import signal
import subprocess
import sys
import time
import warnings
from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from ctypes.util import find_library
from pathlib import Path
from random import Random

from tests.harness.library_values import SAMPLES
from tiercluster.errors import CannotWrite, SerializationError

MAX_CPU_S, MAX_CPU_S_PER_BYTE = 0.5, 5e-6
MAX_GROWTH_BYTES, MAX_GROWTH_PER_BYTE = 32 * 2**20, 200
HARD_CPU_S, HARD_DATA_BYTES = 30, 2**30  # the kernel enforces these
LIBRARIES = ("numpy", "pandas", "pyarrow", "polars", *SAMPLES)
ENVIRONMENT = {
    "PYTHONHASHSEED": "0",
    "OPENBLAS_NUM_THREADS": "1",
    # With the others, the allocators of Python and glibc notice more writes outside of a buffer.
    "PYTHONMALLOC": "debug",
    "LD_PRELOAD": find_library("c_malloc_debug") or "",
    "MALLOC_CHECK_": "3",
    "MALLOC_PERTURB_": "165",
}
MAY_BE_IMPORTED: tuple[str, ...] = (
    "numpy",
    "pandas",
    "polars",
    "pyarrow",
    "pytz",
    "tzdata",
    "encodings",
)
MAY_BE_IMPORTED += ("importlib.",)  # by which zoneinfo reads tzdata
READ, REFUSED, STARTED = "read", "refused", "started"


def fuzz(
    seed: int, cases: range, seconds: float, library: str = ""
) -> tuple[Counter[str], list[str]]:
    """How many values were read and refused, and the findings. A child that dies is replaced."""
    counts, findings, end = Counter[str](), [], time.monotonic() + seconds
    of_library = [f"--library={library}"] if library else []
    while cases and (left_s := end - time.monotonic()) > 0:
        numbers = ("--seed", seed, "--first", cases.start, "--cases", len(cases), *of_library)
        command = [sys.executable, "-m", __spec__.name, "--child", *numbers, "--seconds", left_s]
        child = subprocess.run(
            [*map(str, command)],
            stdout=subprocess.PIPE,
            text=True,
            cwd=Path(__file__).parents[3],
            env=os.environ | ENVIRONMENT,
            check=False,
        )
        lines = [line.split(" ", 1) for line in child.stdout.splitlines()]
        if not lines:
            raise RuntimeError(f"the child ran no case, and exited with {child.returncode}")
        if code := child.returncode:
            how = signal.Signals(-code).name if code < 0 else f"exit code {code}"
            lines.append([lines[-1][0], f"ended its reader with {how}"])
        counts.update(what for _, what in lines if what in (READ, REFUSED))
        findings += (
            " ".join([*of_library, f"--seed {seed} --first {number} --cases 1: {what}"])
            for number, what in lines
            if what not in (READ, REFUSED, STARTED)
        )
        cases = range(int(lines[-1][0]) + 1, cases.stop)
    return counts, findings


def run_child(seed: int, cases: range, seconds: float, library: str) -> None:
    end = time.monotonic() + seconds
    from .value_grammar import Grammar, stored

    faulthandler.enable()  # says which use it was
    faulthandler.register(signal.SIGPROF, chain=True)
    warnings.simplefilter("ignore")
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    data_bytes = HARD_DATA_BYTES + _import_bytes(library)
    resource.setrlimit(resource.RLIMIT_DATA, (data_bytes, data_bytes))
    if library:  # its imports are not findings
        Grammar(Random(0)).of_library(library)
    for number in cases:
        print(number, STARTED, flush=True)
        signal.setitimer(signal.ITIMER_PROF, HARD_CPU_S)
        grammar = Grammar(Random(f"{seed} {number}"))
        tree = grammar.of_library(library) if library else grammar.value()
        for what in outcomes(*stored(tree)):
            print(number, what.replace("\n", " "), flush=True)
        if time.monotonic() > end:
            return


def _import_bytes(library: str) -> int:
    """Import the library, and return the data that this took. A build of torch for CUDA takes most
    of HARD_DATA_BYTES before it has read any value."""
    before = _data_bytes()
    if library:
        importlib.import_module(library)
    return _data_bytes() - before


def _data_bytes() -> int:
    """0 on systems other than Linux."""
    with suppress(OSError):
        return int(Path("/proc/self/status").read_text().split("VmData:")[1].split()[0]) * 1024
    return 0


def outcomes(data: bytes, flags: int) -> Iterator[str]:
    """Whether the value was read, and the findings."""
    from .value_classes import CALLS
    from .value_grammar import CBOR
    from .value_uses import use

    CALLS.clear()
    modules, peak_bytes, start_s = len(sys.modules), _reset_peak_bytes(), time.process_time()
    try:
        value, error = CBOR.decode(data, flags), None
    except SerializationError as refusal:
        value, error = None, refusal
    cpu_s, growth_bytes = time.process_time() - start_s, _peak_bytes() - peak_bytes
    yield REFUSED if error else READ
    if cpu_s > MAX_CPU_S + MAX_CPU_S_PER_BYTE * len(data):
        yield f"{len(data)} bytes took {cpu_s:.1f} s"
    if growth_bytes > MAX_GROWTH_BYTES + MAX_GROWTH_PER_BYTE * len(data):
        yield f"{len(data)} bytes took {growth_bytes >> 20} MiB"
    if _is_out_of_memory(error):
        yield f"{len(data)} bytes ran out of memory"
    if CALLS:
        yield f"ran {', '.join(sorted(set(CALLS)))}"
    for name in [*sys.modules][modules:] if len(sys.modules) > modules else ():
        if not name.startswith(MAY_BE_IMPORTED):
            yield f"imported {name}"
    try:
        with suppress(CannotWrite):
            buffers, flags = CBOR.encode_buffers(value)
            CBOR.decode(b"".join(buffers), flags)
    except SerializationError as refusal:
        yield f"was written again, and then refused: {refusal!s:.200}"
    yield from use(value)


def _is_out_of_memory(error: BaseException | None) -> bool:
    return error is not None and (
        isinstance(error, MemoryError) or _is_out_of_memory(error.__cause__)
    )


def _reset_peak_bytes() -> int:
    with suppress(OSError):  # only on Linux; elsewhere a case counts once it sets a new record
        Path("/proc/self/clear_refs").write_text("5")
    return _peak_bytes()


def _peak_bytes() -> int:
    peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    return peak if sys.platform == "darwin" else peak * 1024


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seconds", type=float, default=60)
    parser.add_argument("--seed", type=int, default=Random().randrange(10**6))
    parser.add_argument("--first", type=int, default=0, help="the number of the first case")
    parser.add_argument("--cases", type=int, default=10**9)
    parser.add_argument("--library", choices=LIBRARIES, default="")
    parser.add_argument("--child", action="store_true", help=argparse.SUPPRESS)
    given = parser.parse_args()
    run = (given.seed, range(given.first, given.first + given.cases), given.seconds, given.library)
    if given.child:
        run_child(*run)
        return 0
    counts, findings = fuzz(*run)
    summary = f"{counts[READ]} read, {counts[REFUSED]} refused, {len(findings)} findings"
    print(*findings, f"seed {given.seed}: {summary}", sep="\n")
    return int(bool(findings))


if __name__ == "__main__":
    sys.exit(main())
