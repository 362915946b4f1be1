"""The module `caching` of the jobs that use Redis: the decorator that a team would write itself.

A key has the function's name, a version that its author increases, and the simple arguments.
"""

import os
import pickle

import redis
import zstandard

server = redis.Redis.from_url(os.environ["REDIS_URL"])


def cached(version=None):
    def decorate(function):
        def call(*args):
            simple_args = [arg for arg in args if isinstance(arg, int | str)]
            key = f"{os.environ['REDIS_PREFIX']}:{function.__name__}:{version}:{simple_args}"
            if data := server.get(key):
                return pickle.loads(zstandard.decompress(data))  # noqa: S301

            result = function(*args)
            data = pickle.dumps(result, pickle.HIGHEST_PROTOCOL)
            server.set(key, zstandard.compress(data, level=1))
            return result

        return call

    return decorate
