"""How the stores of `stores.py` behave on a sick disk, and once it is well again.

    python benchmarks/sick_stores.py [--directory DIR]

Each store, in a process of its own, has 20 MiB on the disk when the calls below its C library begin
to fail, writes and reads on, and is used further when they succeed again. Needs gcc.
"""

from __future__ import annotations

import argparse
import errno
import json
import os
import random
import shutil
import signal
import subprocess
import sys
import tempfile
from collections import Counter
from collections.abc import Callable
from pathlib import Path

from stores import BATCH, STORES, MiB, Store

from tests.harness.lab.preload import Call, How, SickDisk

VALUES, SIZE, READS = 20_000, 1024, 500
COLUMNS = (
    "writes refused",
    "reads: right",
    "none",
    "error",
    "WRONG",
    "then writes",
    "then reads",
    "after reopening",
)


def eio(disk: SickDisk) -> None:
    for call in Call:
        disk.set(call, errno.EIO)


def enospc(disk: SickDisk) -> None:
    disk.set(Call.WRITE, errno.ENOSPC)


def torn_writes(disk: SickDisk) -> None:
    disk.set(Call.WRITE, errno.EIO, share=0.2, how=How.TEAR)


def wrong_bits(disk: SickDisk) -> None:
    disk.set(Call.READ, errno.EIO, share=0.3, how=How.FLIP)


FAULTS: dict[str, Callable[[SickDisk], None]] = {
    fault.__name__: fault for fault in (eio, enospc, torn_writes, wrong_bits)
}


def value(number: int) -> bytes:
    return random.Random(number).randbytes(SIZE)


def trial(name: str, fault: str, directory: Path) -> tuple[str, ...]:
    disk = SickDisk(directory / "control", directory / "store")
    store = STORES[name](directory / "store", 64 * MiB)
    put(store, 0, VALUES)
    store.close()
    store = STORES[name](directory / "store", 64 * MiB)
    FAULTS[fault](disk)
    refused = put(store, VALUES, 2 * VALUES)
    sick = read(store, 0, VALUES)
    disk.heal()
    again = put(store, 2 * VALUES, 3 * VALUES)
    healed = read(store, 0, VALUES)
    return (
        share(refused),
        *(str(sick[kind]) for kind in ("right", "none", "error", "WRONG")),
        "work" if not again else f"{share(again)} refused",
        f"{healed['right'] * 100 // READS} % right",
        reopened(name, store, directory / "store"),
    )


def die(name: str, directory: Path) -> None:
    """With half of the values on the disk since the last close."""
    store = STORES[name](directory, 64 * MiB)
    put(store, 0, VALUES)
    store.close()
    store = STORES[name](directory, 64 * MiB)  # kept until the end: else RocksDB writes all
    put(store, VALUES, 2 * VALUES)
    os.kill(os.getpid(), signal.SIGKILL)


def after_death(name: str, directory: Path) -> None:
    """Prints what the next process finds."""
    store = STORES[name](directory, 64 * MiB)
    old, new = read(store, 0, VALUES), read(store, VALUES, 2 * VALUES)
    print(f"|killed|{name}|{dict(old)} of those closed, {dict(new)} of the others|", flush=True)


def share(refused: int) -> str:
    return f"{refused * BATCH * 100 // VALUES} %"


def put(store: Store, first: int, end: int) -> int:
    """How many batches were refused."""
    refused = 0
    for start in range(first, end, BATCH):
        try:
            store.put(start, [value(number) for number in range(start, start + BATCH)])
        except Exception:  # noqa: BLE001 - rocksdict raises nothing more special
            refused += 1
    return refused


def read(store: Store, first: int, end: int) -> Counter[str]:
    dice, found = random.Random(1), Counter[str]()
    for _ in range(READS):
        number = dice.randrange(first, end)
        try:
            got = store.get(number)
        except Exception:  # noqa: BLE001 - as above
            found["error"] += 1
        else:
            found["none" if got is None else "right" if got == value(number) else "WRONG"] += 1
    return found


def reopened(name: str, store: Store, directory: Path) -> str:
    try:
        store.close()
        found = read(STORES[name](directory, 64 * MiB), 0, VALUES)
    except Exception as error:  # noqa: BLE001 - as above
        return f"{type(error).__name__}: {error}"[:60]
    return f"{found['right'] * 100 // READS} % right"


DEATH = {"die": die, "after_death": after_death}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--directory", type=Path, default=Path(tempfile.gettempdir()))
    parser.add_argument("--only", nargs=2, metavar=("STORE", "FAULT"))
    options = parser.parse_args()
    if options.only and options.only[1] in DEATH:
        DEATH[options.only[1]](options.only[0], options.directory)
        return
    if options.only:
        print(json.dumps(trial(*options.only, options.directory)))
        return
    print("| | |" + "|".join(COLUMNS) + "|\n|---|---|" + "---|" * len(COLUMNS))
    for fault in FAULTS:
        for name in STORES:
            print(f"|{fault}|{name}|" + "|".join(apart(name, fault, options.directory)) + "|")
    for name in STORES:
        with tempfile.TemporaryDirectory(dir=options.directory) as directory:
            for step in DEATH:
                command = [sys.executable, __file__, "--directory", f"{directory}/store"]
                subprocess.run([*command, "--only", name, step], check=False)


def apart(name: str, fault: str, where: Path) -> list[str]:
    directory = Path(tempfile.mkdtemp(dir=where))
    (directory / "store").mkdir()
    env = os.environ | SickDisk(directory / "control", directory / "store").env()
    command = [sys.executable, __file__, "--directory", str(directory), "--only", name, fault]
    try:
        done = subprocess.run(command, env=env, stdout=subprocess.PIPE, timeout=300, check=False)
        cells: list[str] = json.loads(done.stdout) if done.stdout else [f"died: {done.returncode}"]
        return cells
    except subprocess.TimeoutExpired:
        return ["hung"]
    finally:
        shutil.rmtree(directory)


if __name__ == "__main__":
    main()
