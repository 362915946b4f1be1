"""300 calls of a slow service, each of which returns 1 KB."""

import time

from caching import cached
from stopwatch import own_work


@cached()
def ask(number):
    with own_work():
        time.sleep(0.002)
        return {"question": number, "answer": f"{number:05}" * 200}


print(sum(int(ask(number)["answer"][-5:]) for number in range(300)))
