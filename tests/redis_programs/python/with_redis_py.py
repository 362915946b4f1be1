from redis import Redis
from steps import URLS, same, step, together

clients = [Redis.from_url(url, decode_responses=True) for url in URLS]
r = clients[0]


@step("get and set")
def _():
    same([r.set("foo", "bar"), clients[1].get("foo")], [True, "bar"])


@step("pipeline")
def _():
    pipe = r.pipeline().set("foo", 5).set("bar", 18.5).incr("foo").get("bar")
    same(pipe.execute(), [True, True, 6, "18.5"])


@step("one-time tokens")
def _():
    for n in range(100):
        r.set(key := f"token:{n}", "secret")
        taken = together(
            lambda node, key=key: clients[node].pipeline().get(key).delete(key).execute()
        )
        same(taken.count([None, 0]), 2)


@step("lock")
def _():
    lock, rival = (client.lock("lock", timeout=100) for client in clients[:2])
    same([lock.acquire(), rival.acquire(blocking=False)], [True, False])
    lock.extend(100)
    assert r.ttl("lock") > 100
    lock.reacquire()
    assert r.ttl("lock") <= 100
    lock.release()
    same(rival.acquire(blocking=False), True)


@step("transaction")
def _():
    def count(pipe):
        value = int(pipe.get("sequence") or 0)
        pipe.multi()
        pipe.set("sequence", value + 1)

    together(lambda node: clients[node].transaction(count, "sequence"), times=30)
    same(r.get("sequence"), "90")


@step("register_script")
def _():
    multiply = r.register_script("return tonumber(redis.call('GET', KEYS[1])) * ARGV[1]")
    r.set("foo", 2)
    same([multiply(["foo"], [5], client) for client in clients], [10, 10, 10])
    pipe = r.pipeline().set("foo", 5)
    multiply(["foo"], [5], pipe)
    same(pipe.execute(), [True, 25])
