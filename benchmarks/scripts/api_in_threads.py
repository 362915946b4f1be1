"""600 API calls in 16 threads, on a global dict of 40,000 records."""

import time
from concurrent.futures import ThreadPoolExecutor

from caching import cached, scaled

tickets = {n: {"subject": f"ticket {n}", "lines": [f"line {n}"] * 5} for n in range(scaled(40_000))}


@cached
def triage(number):
    time.sleep(0.1)
    return {"summary": tickets[number]["subject"].upper(), "urgency": number % 5}


with ThreadPoolExecutor(16) as pool:
    print(list(pool.map(triage, range(scaled(600)))))
