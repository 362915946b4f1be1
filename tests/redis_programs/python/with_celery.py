from celery import Celery
from celery.contrib.testing.worker import start_worker
from steps import URL, same, step

app = Celery("tasks", broker="memory://", backend=URL)


@app.task
def add(x, y):
    return x + y


@step("results")
def _():
    with start_worker(app, perform_ping_check=False, shutdown_timeout=30):
        same(add.delay(4, 4).get(timeout=20), 8)
