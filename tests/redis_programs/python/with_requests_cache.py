from threading import Thread
from wsgiref.simple_server import demo_app, make_server

from requests_cache import CachedSession, RedisCache
from steps import PORTS, same, step

server = make_server("127.0.0.1", 0, demo_app)
Thread(target=server.serve_forever, daemon=True).start()
page = f"http://127.0.0.1:{server.server_port}/"


@step("cached requests")
def _():
    session = CachedSession(backend=RedisCache(host="127.0.0.1", port=PORTS[0]), expire_after=60)
    session.trust_env = False  # no proxy
    same([session.get(page).from_cache for _ in range(2)], [False, True])
    session.cache.clear()
    same(session.get(page).from_cache, False)
