import time

from flask import Flask
from flask_limiter import Limiter
from steps import URL, URLS, same, step, together


def site(url, strategy, limit):
    """Returns a function that asks for a page and gives its status, and the limiter."""
    app = Flask(__name__)
    limiter = Limiter(
        lambda: strategy, app=app, default_limits=[limit], storage_uri=url, strategy=strategy
    )
    app.get("/")(lambda: "welcome")
    return lambda: app.test_client().get("/").status_code, limiter


def limits(strategy):
    sites = [site(url, strategy, "10 per hour")[0] for url in URLS]
    same(sorted(together(lambda node: sites[node](), times=10)), [200] * 10 + [429] * 20)


@step("fixed-window")
def _():
    limits("fixed-window")


@step("sliding-window-counter")
def _():
    limits("sliding-window-counter")
    visit, _ = site(URL, "sliding-window-counter", "5 per 2 seconds")
    same(visit(), 200)
    time.sleep(2.1)  # into the next window
    same(visit(), 200)


@step("moving-window")
def _():
    limits("moving-window")


@step("reset")
def _():
    visit, limiter = site(URL, "fixed-window", "1 per day")
    same([visit(), visit()], [200, 429])
    limiter.reset()
    same(visit(), 200)
