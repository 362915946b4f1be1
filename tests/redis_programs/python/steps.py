"""What the Python programs share: the nodes, and how a step is run and reported."""

import asyncio
import inspect
import os
import traceback
from concurrent.futures import ThreadPoolExecutor

PORTS = [int(port) for port in os.environ["REDIS_PORTS"].split(",")]
URLS = [f"redis://127.0.0.1:{port}" for port in PORTS]
URL = URLS[0]
_loop = asyncio.Runner()


def step(name):
    """Runs the decorated function, or coroutine function, at once."""

    def run(work):
        try:
            _loop.run(work()) if inspect.iscoroutinefunction(work) else work()
        except Exception as error:  # noqa: BLE001
            traceback.print_exc()
            text = " ".join(f"{type(error).__name__}: {error}".split())
            print(f"not ok - {name} # {text:.300}", flush=True)
        else:
            print(f"ok - {name}", flush=True)

    return run


def same(got, wanted):
    assert got == wanted, f"{got!r:.100} instead of {wanted!r:.100}"


def together(work, times=1):
    """The results of calling ``work(node)`` so many times for each node, in a thread for each."""
    with ThreadPoolExecutor(len(URLS)) as pool:
        rows = pool.map(lambda node: [work(node) for _ in range(times)], range(len(URLS)))
        return [result for row in rows for result in row]


async def gathered(work, times=1):
    """Like `together`, in tasks."""

    async def row(node):
        return [await work(node) for _ in range(times)]

    rows = await asyncio.gather(*map(row, range(len(URLS))))
    return [result for row in rows for result in row]
