"""Reading one field of a library's object makes a result depend on that field alone."""

from __future__ import annotations

from typing import Any

import pytest

from tests.harness.projects import Project

APP = """
import threading, fastapi, flask
from caches import cache

class Model:
    def __init__(self, factor):
        self.factor = factor

    def predict(self, number):
        return number * self.factor

def predict_with(model, number):
    return model.predict(number)

app = fastapi.FastAPI()
app.state.rate = 2
app.state.model = Model(2)
app.state.models = {{3: Model(2)}}
app.state.connection = threading.local()

site = flask.Flask("shop")
site.config["RATE"] = 2

RUNS = []

@cache.cached
def price(number):
    RUNS.append(number)
    return {expression}
"""

READS_AND_CHANGES = {
    "app.state.rate * number": "app.state.rate = 5",
    "app.state.model.predict(number)": "app.state.model.factor = 5",
    "predict_with(app.state.model, number)": "app.state.model = Model(5)",
    "app.state.models[number].predict(number)": "app.state.models[3].factor = 5",
    "site.config['RATE'] * number": "site.config.update(RATE=5)",
    "site.config.get('OTHER_RATE', 2) * number": "site.config['OTHER_RATE'] = 5",
}


def load(project: Project, expression: str) -> Any:
    return project.load(APP.format(expression=expression))


@pytest.mark.parametrize("expression", READS_AND_CHANGES)
def test_only_the_field_that_is_read_is_an_input(project: Project, expression: str) -> None:
    shop = load(project, expression)
    assert shop.price(3) == 6

    shop.app.get("/new")(lambda: None)
    shop.app.state.started_at = 1234
    shop.site.config["SECRET_KEY"] = "another"
    assert (shop.price(3), shop.RUNS) == (6, [3])

    exec(READS_AND_CHANGES[expression], vars(shop))  # noqa: S102
    assert shop.price(3) == 15


def test_a_deleted_field_raises_as_it_would_without_the_cache(project: Project) -> None:
    shop = load(project, "app.state.rate * number")
    shop.price(3)
    del shop.app.state.rate, shop.app.state.connection
    with pytest.raises(AttributeError):
        shop.price(3)
