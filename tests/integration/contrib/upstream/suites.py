"""The suites: their releases, how they run, and which tests are skipped and why."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path

GLUE = Path(__file__).parent / "glue"
PYTEST = ("-m", "pytest", "-p", "left_out", "-rs", "-q", "--tb=short", "--no-header")


@dataclass(frozen=True)
class Suite:
    """``files`` maps our files to their place in the source; ``left_out`` maps parts of test names
    to the reason for skipping them."""

    package: str
    version: str
    command: tuple[str, ...]
    files: Mapping[str, str]
    left_out: Mapping[str, str]
    needs: tuple[str, ...] = ()
    folder: str = "."
    environment: Mapping[str, str] = field(default_factory=dict)

    @property
    def requirement(self) -> str:
        return f"{self.package}=={self.version}"


SUITES = {
    "django": Suite(
        "django",
        "5.2.20",
        (
            "runtests.py",
            "--settings=django_settings",
            "--parallel=1",
            "-v2",
            "cache",
            "sessions_tests",
        ),
        {
            "django_tests.py": "tests/cache/test_tiercluster.py",
            "django_settings.py": "tests/django_settings.py",
        },
        {
            "LocMemCacheTests": "empties the memory cache by its private attributes; the same "
            "tests run as TierclusterCacheTests",
            "DefaultNonExpiringCacheKeyTests.test_caches_set_with_timeout_as_none_set_"
            "non_expiring_key": "reads the memory cache's private attributes",
            "DefaultNonExpiringCacheKeyTests.test_caches_with_unset_timeout_set_"
            "expiring_key": "reads the memory cache's private attributes",
        },
        folder="tests",
    ),
    "cachelib": Suite(
        "cachelib",
        "0.17.2",
        (*PYTEST, "tests/test_tiercluster_cache.py"),
        {"cachelib_tests.py": "tests/test_tiercluster_cache.py"},
        {},
        needs=("pytest-xprocess",),
    ),
    "flask": Suite(
        "flask-caching",
        "2.5.1",
        (*PYTEST, "-p", "flask_plugin", "tests"),
        {},
        {
            "RedisCache": "needs Redis",
            "RedisSentinelCache": "needs Redis",
            "MemcachedCache": "needs memcached",
            "test_values_are_stored_in_the_configured_format": "reads the memory cache's private "
            "attributes",
            "TestSimpleCache::test_purge": "a full cluster evicts; `threshold` is the "
            "memory cache's",
        },
        needs=("pytest-xprocess", "asgiref", "blinker"),
    ),
    "requests_cache": Suite(
        "requests-cache",
        "1.4.0",
        (*PYTEST, "tests/integration/test_tiercluster.py"),
        {"requests_cache_tests.py": "tests/integration/test_tiercluster.py"},
        {},
        needs=(
            "pytest-httpbin",
            "requests-mock",
            "responses",
            "timeout-decorator",
            "tenacity",
            "time-machine",
            "rich",
            "psutil",
        ),
        environment={"USE_PYTEST_HTTPBIN": "true"},
    ),
    "joblib": Suite(
        "joblib",
        "1.6.0",
        (*PYTEST, "-p", "joblib_plugin", "joblib/test/test_memory.py"),
        {},
        {
            **dict.fromkeys(
                (
                    "test_parallel_call_cached_function_defined_in_jupyter",
                    "test_func_dir",
                    "test_persistence",
                    "test_call_and_shelve_lazily_load_stored_result",
                    "test__get_items",
                    "test_memory_clear",
                    "test_memory_recomputes_after_an_error_while_loading_results",
                    "test_memory_creates_gitignore",
                ),
                "looks into the cache's folder",
            ),
            **dict.fromkeys(
                ("_collision", "test_memory_in_memory_function_code_change"),
                "wants a warning that two functions share their results; ours do not",
            ),
            **dict.fromkeys(
                ("_mmap_mode", "test_partial_decoration[ignore0-100-r]"), "wants mapped files"
            ),
            "test_memory_reduce_size": "the cluster evicts by itself",
            "test_memory_objects_repr": "wants the name of joblib's own class",
            "test_memory_pickle_dump_load": "wants the copy of a client to equal it",
        },
        needs=("numpy", "pytest-asyncio", "pytest-timeout", "threadpoolctl"),
    ),
    "fsspec": Suite(
        "fsspec",
        "2026.9.0",
        (*PYTEST, "--noconftest", "test_tiercluster.py"),
        {"fsspec_tests.py": "test_tiercluster.py"},
        {},
    ),
    "langchain": Suite(
        "langchain-tests",
        "1.1.9",
        (*PYTEST, "-o", "asyncio_mode=auto", "test_tiercluster.py"),
        {"langchain_cache_tests.py": "test_tiercluster.py"},
        {},
    ),
}
