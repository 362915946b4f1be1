import asyncio

import litellm
from litellm.caching.caching import Cache
from steps import PORTS, same, step

litellm.cache = Cache(type="redis", host="127.0.0.1", port=str(PORTS[0]))


def asking(question, answer):
    """With the answer that the model would give, if it were asked."""
    messages = [{"role": "user", "content": question}]
    return {"model": "gpt-4o", "messages": messages, "mock_response": answer, "caching": True}


@step("completion")
def _():
    first, second = (litellm.completion(**asking("A joke?", "Knock, knock")) for _ in range(2))
    same(second.id, first.id)
    assert litellm.completion(**asking("Another?", "No")).id != first.id


@step("acompletion")
async def _():
    first = await litellm.acompletion(**asking("A riddle?", "Why?"))
    await asyncio.sleep(2)  # it stores in the background
    same((await litellm.acompletion(**asking("A riddle?", "Why?"))).id, first.id)


@step("ping")
async def _():
    same(await litellm.cache.ping(), True)


@step("counters")
async def _():
    counts = [await litellm.cache.cache.async_increment("spent", 0.25, ttl=60) for _ in range(3)]
    same(counts, [0.25, 0.5, 0.75])
