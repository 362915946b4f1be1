"""A single call that waits for a second."""

import time

from caching import cached


@cached
def exchange_rate(currency):
    time.sleep(1)
    return {"currency": currency, "rate": 1.08}


print(exchange_rate("EUR"))
