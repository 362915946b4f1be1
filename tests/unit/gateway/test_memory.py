"""The budget of memory that the connections share."""

from __future__ import annotations

import asyncio

from tiercluster.gateway.memory import ALLOWANCE_BYTES, BUDGET_BYTES, Budget


async def is_done(task: asyncio.Task[None]) -> bool:
    await asyncio.sleep(0)
    return task.done()


def test_a_full_budget_lets_one_large_request_and_all_small_ones_go_on() -> None:
    async def scenario() -> None:
        budget = Budget()

        def grow(holder: str, size_bytes: int) -> asyncio.Task[None]:
            return asyncio.create_task(budget.grow(holder, size_bytes))

        assert await is_done(grow("first", BUDGET_BYTES))
        assert await is_done(grow("second", BUDGET_BYTES // 2))
        assert not await is_done(third := grow("third", BUDGET_BYTES // 2))
        assert await is_done(grow("second", BUDGET_BYTES))
        assert await is_done(grow("small", ALLOWANCE_BYTES))
        budget.shrink("second", BUDGET_BYTES // 2)
        assert not await is_done(third)
        budget.shrink("second", 0)
        assert await is_done(third)

    asyncio.run(scenario())
