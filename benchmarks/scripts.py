"""The CPU time of an ordinary Lua script, and of the worst ones known, until they are stopped.

python benchmarks/scripts.py
"""

from __future__ import annotations

import time

from tests.unit.node.redis.lua_attacks import ATTACKS, Budget, Spent, echo, run
from tiercluster.node.redis.lua_compiler import compile_script
from tiercluster.node.redis.lua_sandbox import run_script
from tiercluster.node.redis.resp import CommandError

UNLOCK = b"if redis.call('get', KEYS[1]) == ARGV[1] then return redis.call('del', KEYS[1]) end"
RUNS = 500


def main() -> None:
    script = compile_script(UNLOCK)
    began = time.thread_time()
    for _ in range(RUNS):
        run_script(script, [b"k"], [b"k"], echo, Budget(), 2)
    ordinary_ms = (time.thread_time() - began) / RUNS * 1000
    for name, (source, arguments) in ATTACKS.items():
        began = time.thread_time()
        try:
            outcome = f"returned {run(source, arguments)!r}"
        except (Spent, CommandError) as error:
            outcome = str(error)
        print(f"{(time.thread_time() - began) * 1000:7.1f} ms  {name}  {outcome[:80]}")
    print(f"{ordinary_ms:7.2f} ms  releasing a lock, without its commands")


if __name__ == "__main__":
    main()
