"""What the adapter for joblib adds to joblib's own tests."""

from __future__ import annotations

import asyncio
import io
import pickle
import string
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from inspect import signature
from pathlib import Path
from typing import Any

import pytest

from tests.harness.cluster import wait_until
from tests.harness.persistence import persistence
from tiercluster import Client, local
from tiercluster.errors import NotCached, SerializationError

joblib = pytest.importorskip("joblib")

from tiercluster.contrib import joblib as adapter  # noqa: E402
from tiercluster.contrib.joblib import TierclusterMemory  # noqa: E402

SECRET = "sixteen bytes or more"


@pytest.fixture
def client(nodes: str, request: pytest.FixtureRequest) -> Client:
    return Client(nodes, namespace=request.node.name, timeout=30.0)


@pytest.fixture
def memory(client: Client) -> TierclusterMemory:
    return TierclusterMemory(client, verbose=0)


def counted(memory: TierclusterMemory, **options: Any) -> Any:
    """A function that returns how often it has run."""
    runs: list[None] = []

    def count() -> int:
        runs.append(None)
        return len(runs)

    return memory.cache(count, **options)


def entry(client: Client, kind: str) -> str:
    [key] = client.scan(match=f"*/{kind}")
    return key


@pytest.mark.parametrize("is_evicted", [False, True])
def test_of_many_callers_one_computes(client: Client, memory: Any, is_evicted: bool) -> None:
    runs, may_end = [], threading.Event()

    @memory.cache
    def slow() -> int:
        runs.append(None)
        may_end.wait(60)
        return len(runs)

    if is_evicted:
        may_end.set()
        slow()
        may_end.clear()
        client.delete(entry(client, "output"))
    with ThreadPoolExecutor(4) as pool:
        calls, before = [pool.submit(slow) for _ in range(4)], client.stats().calls
        wait_until(lambda: client.stats().calls > before + 30 or len(runs) > 2, "the others wait")
        may_end.set()
    assert [call.result() for call in calls] == [1 + is_evicted] * 4


def test_two_versions_of_a_function_keep_their_own_results(memory: Any, tmp_path: Path) -> None:
    versions = []
    for factor in (2, 3):
        path, module = tmp_path / f"v{factor}.py", {"__name__": "features"}
        path.write_text(f"def scale(x): return x * {factor}")
        exec(compile(path.read_text(), path, "exec"), module)  # noqa: S102
        versions.append(memory.cache(module["scale"]))
    assert [scale(10) for scale in versions * 2] == [20, 30, 20, 30]
    assert all(scale.check_call_in_cache(10) for scale in versions)


def test_a_worker_whose_file_was_updated_under_it_stores_nothing_for_the_new_code(
    memory: Any, tmp_path: Path
) -> None:
    versions, path = [], tmp_path / "features.py"
    for factor in (2, 3):
        module = {"__name__": "features"}
        path.write_text(f"def scale(x): return x * {factor}")
        exec(compile(path.read_text(), path, "exec"), module)  # noqa: S102
        versions.append(memory.cache(module["scale"]))
    assert [scale(10) for scale in versions] == [20, 30]


def test_an_old_result_does_not_pass_for_one_that_could_not_be_stored(memory: Any) -> None:
    results = ["newest", threading.Lock(), "old"]
    fetch = memory.cache(lambda: results.pop())
    assert fetch() == "old"
    with pytest.warns(Warning, match="was not cached"):
        fetch.call()
    assert fetch() == "newest"


@pytest.mark.parametrize("kind", ["output", "metadata"])
@pytest.mark.parametrize("stored", [None, 7, b"[" * 100_000, b'{"time": "now"}'], ids=type)
def test_a_result_of_which_a_part_is_gone_or_spoilt_is_computed_again(
    client: Client, memory: Any, kind: str, stored: Any
) -> None:
    count = counted(memory, cache_validation_callback=joblib.expires_after(days=1))
    count()
    client.set(entry(client, kind), stored, ttl=0 if stored is None else None)
    assert [count(), count()] == [2, 2]


@pytest.mark.parametrize("hmac_key", [None, SECRET])
@pytest.mark.parametrize("count", [10, 20_000, 400_000])
def test_arrays_come_back_equal_writable_and_as_copies(
    tmp_path: Path, nodes: str, client: Client, hmac_key: str | None, count: int
) -> None:
    numpy = pytest.importorskip("numpy")

    def tables(count: int) -> list[Any]:
        table = numpy.arange(count, dtype="f8").reshape(2, -1)
        return [table, table.T.copy(order="F"), table[:, ::2], b"bytes"]

    options: Any = {"namespace": client.namespace, "hmac_key": hmac_key, "timeout": 30.0}
    with local(tmp_path, **options) as on_disk, Client(nodes, **options) as on_nodes:
        for given in on_disk, on_nodes:
            shelved = TierclusterMemory(given, verbose=0).cache(tables).call_and_shelve(count)
            for array in shelved.get()[:3]:
                array += 1
            assert all(map(numpy.array_equal, shelved.get(), tables(count)))


def test_an_output_in_the_format_of_joblib_is_read(client: Client, memory: Any) -> None:
    count = counted(memory)
    count()
    pickled = io.BytesIO()
    joblib.dump("from an earlier release", pickled)
    client.set(entry(client, "output"), pickled.getvalue())
    assert count() == "from an earlier release"


def test_a_custom_serializer_gets_every_output(nodes: str, client: Client) -> None:
    class Reversing:
        dumps = loads = staticmethod(lambda data: data[::-1])

    with Client(nodes, namespace=client.namespace, serializer=Reversing(), timeout=30.0) as given:
        count = counted(TierclusterMemory(given, verbose=0))
        assert count() == count() == 1
        assert joblib.load(io.BytesIO(given.get(entry(client, "output")))) == 1


def test_a_result_that_cannot_be_pickled_is_returned_with_a_warning(memory: Any) -> None:
    with pytest.warns(Warning, match="was not cached"):
        assert not memory.cache(lambda: threading.Lock())().locked()


def test_a_shelved_result_that_is_gone_raises_key_error(memory: Any) -> None:
    shelved = counted(memory).call_and_shelve()
    assert pickle.loads(pickle.dumps(shelved)).get() == 1
    memory.clear(warn=False)
    with pytest.raises(KeyError, match="cleared or evicted"):
        shelved.get()


def test_clear_leaves_the_other_keys_of_a_shared_client(client: Client, memory: Any) -> None:
    count = counted(memory)
    assert client.set("mine", count())
    memory.clear(warn=False)
    assert [*client.scan()] == ["mine"]
    assert count() == 2


def test_a_function_with_a_very_long_name_is_cached_and_cleared(memory: Any) -> None:
    def named() -> int:
        return 1

    named.__module__ = "m" * 2000
    cached = memory.cache(named)
    assert cached() == cached.check_call_in_cache() == 1
    cached.clear()
    assert not cached.check_call_in_cache()


def test_tasks_that_make_the_same_call_do_not_block_each_other(memory: Any) -> None:
    @memory.cache
    async def fetch() -> int:
        await asyncio.sleep(0)
        return 1

    async def both() -> list[int]:
        return await asyncio.gather(fetch(), fetch())

    assert asyncio.run(both()) == [1, 1]
    assert fetch.check_call_in_cache()


def test_with_a_secret_a_strangers_pickle_is_not_loaded(nodes: str, client: Client) -> None:
    memory = TierclusterMemory(nodes, namespace=client.namespace, hmac_key=SECRET, verbose=0)
    count = counted(memory)
    count()
    client.set(entry(client, "output"), pickle.dumps("planted"))
    assert count() == 2
    with pytest.raises(SerializationError, match="cannot be pickled"):
        pickle.dumps(memory)


def test_the_secret_of_a_given_client_counts(nodes: str, client: Client) -> None:
    with Client(nodes, namespace=client.namespace, hmac_key=SECRET, timeout=30.0) as given:
        count = counted(TierclusterMemory(given, verbose=0))
        assert count() == count() == 1
        client.set(entry(client, "output"), pickle.dumps("planted"))
        assert count() == 2
        given.set(entry(client, "metadata"), b'{"time": 0}')  # the client itself signs nothing
        assert count() == count() == 3


def test_a_copy_needs_the_secret_in_its_own_environment(
    nodes: str, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("TIERCLUSTER_HMAC_KEY", SECRET)
    memory = TierclusterMemory(nodes, namespace=client.namespace, verbose=0)
    sent = pickle.dumps(counted(memory).call_and_shelve())
    assert SECRET.encode() not in sent
    assert pickle.loads(sent).get() == 1
    client.set(entry(client, "output"), pickle.dumps("planted"))
    monkeypatch.delenv("TIERCLUSTER_HMAC_KEY")
    with pytest.raises(SerializationError, match="TIERCLUSTER_HMAC_KEY"):
        pickle.loads(sent).get()


@pytest.mark.parametrize("source", ["client", "environment"])
def test_a_worker_without_the_secret_computes_and_spoils_no_result(
    nodes: str, client: Client, source: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    if source == "environment":
        monkeypatch.setenv("TIERCLUSTER_HMAC_KEY", SECRET)
    with Client(nodes, namespace=client.namespace, hmac_key=SECRET, timeout=30.0) as given:
        memory = TierclusterMemory(given, verbose=0)
        count = counted(memory)
        count()
        sent = pickle.dumps(memory)
        assert SECRET.encode() not in sent
        monkeypatch.delenv("TIERCLUSTER_HMAC_KEY", raising=False)
        with pytest.warns(Warning, match="not cached.*TIERCLUSTER_HMAC_KEY"):
            assert pickle.loads(sent).cache(count.func)() == 2
        assert count() == 1


@pytest.mark.slow
def test_a_local_cache_signs_with_the_users_secret(tmp_path: Path) -> None:
    with local(tmp_path) as client:
        count = counted(TierclusterMemory(client, verbose=0))
        assert pickle.loads(pickle.dumps(count.call_and_shelve())).get() == 1
        client.set(entry(client, "output"), pickle.dumps("planted"))
        assert count() == 2


def test_with_on_error_miss_functions_run_without_a_cluster() -> None:
    memory = TierclusterMemory("tier://127.0.0.1:1?timeout=0.05&on_error=miss", verbose=0)
    with pytest.warns(Warning, match="did not store"):
        assert counted(memory)() == 1


def test_invalid_options_are_refused_at_once(client: Client) -> None:
    with pytest.raises(TypeError, match="'hmac_key' cannot be combined with an existing client"):
        TierclusterMemory(client, hmac_key=SECRET)
    with pytest.raises(ValueError, match="lock must be"):
        TierclusterMemory(client, lock=-1)


@pytest.mark.slow
def test_worker_processes_compute_a_large_result_once(memory: Any, tmp_path: Path) -> None:
    runs = tmp_path / "runs"

    @memory.cache
    def large() -> bytes:
        with runs.open("a") as file:
            file.write("x")
        return bytes(9 * 2**20)

    sizes = joblib.Parallel(2, backend="loky")(
        joblib.delayed(lambda: len(large()))() for _ in "1234"
    )
    joblib.externals.loky.get_reusable_executor().shutdown()
    assert sizes == [9 * 2**20] * 4
    assert runs.read_text() == "x"


@pytest.mark.slow
def test_the_clones_of_a_pipeline_share_its_fitted_steps(nodes: str, client: Client) -> None:
    pytest.importorskip("sklearn")
    from sklearn import datasets, decomposition, model_selection, pipeline, svm

    memory = TierclusterMemory(nodes, namespace=client.namespace, hmac_key=SECRET, verbose=0)
    steps = pipeline.make_pipeline(decomposition.PCA(2), svm.SVC(), memory=memory)
    search = model_selection.GridSearchCV(steps, {"svc__C": [1, 2, 3]}, cv=2, refit=False)
    assert search.fit(*datasets.load_iris(return_X_y=True)).best_score_ > 0.9
    assert len([*client.scan(match="*/output")]) == 2, "one for each fold"


@pytest.mark.parametrize("persist", [None, False])
def test_results_are_persistent_unless_that_is_turned_off(nodes: str, persist: bool | None) -> None:
    with Client(nodes, namespace=f"persist-{persist}", persist=persist, timeout=30.0) as client:
        counted(TierclusterMemory(client, verbose=0))()
        assert persistence(client, *client.scan()) == [persist is None] * 2


@pytest.mark.parametrize("cost_s", [0, 60])
def test_a_local_cache_waits_for_its_disk_only_after_a_costly_call(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, cost_s: int
) -> None:
    now = time.time

    def compute() -> None:
        monkeypatch.setattr(time, "time", lambda: now() + cost_s)

    with local(tmp_path) as client:
        TierclusterMemory(client, verbose=0).cache(compute)()
        assert persistence(client, *client.scan()) == [cost_s > 0] * 2


def test_a_bare_word_is_a_directory_whose_results_are_signed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def is_cached() -> bool:
        return bool(TierclusterMemory("cachedir").cache(string.capwords).check_call_in_cache("a"))

    monkeypatch.chdir(tmp_path)
    TierclusterMemory("cachedir", verbose=0).cache(string.capwords)("a")
    assert (tmp_path / "cachedir").is_dir()
    assert is_cached()
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state of another user"))
    assert not is_cached()


def test_it_takes_the_arguments_of_joblib(tmp_path: Path) -> None:
    ours, theirs = (
        [(each.name, each.kind, each.default) for each in signature(kind).parameters.values()]
        for kind in (TierclusterMemory, joblib.Memory)
    )
    assert ours[: len(theirs)] == theirs
    memory = TierclusterMemory(str(tmp_path), "local", "r", ("zlib", 3), 0, {})
    count = counted(memory)
    assert (count(), count(), memory.location) == (1, 1, str(tmp_path))
    with pytest.raises(ValueError, match="remove backend='s3'"):
        TierclusterMemory(tmp_path, backend="s3")


def test_without_a_location_nothing_is_cached() -> None:
    count = counted(TierclusterMemory(location=None))
    assert (count(), count()) == (1, 2)


def test_with_only_a_miss_raises(memory: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    async def ask() -> None: ...

    count = counted(memory)
    count()
    monkeypatch.setenv("TIERCLUSTER_CACHED", "only")
    for run in (
        count.call,
        lambda: memory.eval(string.capwords, "a"),
        lambda: asyncio.run(memory.cache(ask)()),
        TierclusterMemory,
    ):
        with pytest.raises(NotCached):
            run()
    assert count() == 1


def test_arguments_have_the_same_hash_as_in_joblib() -> None:
    numpy = pytest.importorskip("numpy")
    table = numpy.arange(60_000.0).reshape(300, 200)
    arrays = [table, table.T, table[::2], table[:0], table[0, 0], table.astype("M8[s]")]

    for value in [*arrays, arrays, "text", bytes(100_000), {1, 2}]:
        for _ in range(2):  # The second time, a large value's hash is remembered.
            hashed = adapter._hash_arguments({"x": value})  # noqa: SLF001 - keys only show a hash of it
            assert hashed == joblib.hash({"x": value})


def test_a_large_argument_is_hashed_again_only_after_a_change(
    memory: TierclusterMemory, monkeypatch: pytest.MonkeyPatch
) -> None:
    table = pytest.importorskip("numpy").ones(100_000)
    total = memory.cache(lambda values: values.sum())
    assert total(table) == 100_000

    with monkeypatch.context() as patch:
        patch.delattr(adapter, "hashlib")
        assert total(table.copy()) == 100_000

    table[-1] = 2
    assert total(table) == 100_001


def test_more_functions_than_are_remembered_keep_their_results(tmp_path: Path) -> None:
    memory = TierclusterMemory(tmp_path, verbose=0)
    first = counted(memory)
    assert first() == 1

    for number in range(adapter.MAX_FUNCTIONS + 1):
        adapter._hash_code(compile(str(number), "", "eval"))  # noqa: SLF001 - calls would take seconds
    assert adapter._hash_code.cache_info().currsize == adapter.MAX_FUNCTIONS  # noqa: SLF001
    assert first() == 1
