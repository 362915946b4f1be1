"""A result that the safe codec does not know is a signed pickle: the same again, or not stored."""

from __future__ import annotations

import argparse
import asyncio
import multiprocessing
import os
import pickle
import sqlite3
import sys
import threading
import uuid
import weakref
from collections import OrderedDict
from collections.abc import Iterator
from functools import cached_property
from pathlib import Path
from types import ModuleType
from typing import Any

import cloudpickle
import numpy
import pandas
import polars
import pytest
from PIL import Image

from tests.harness.pickled_results import LOADED, SECRET, Box, Canary, Counted
from tests.harness.process import WAIT_TIMEOUT_S
from tests.harness.projects import Project
from tests.harness.served_cluster import ServedCluster
from tiercluster import AsyncClient, Client, register_type
from tiercluster.client.setup import api_of, runner_of
from tiercluster.errors import SerializationError
from tiercluster.memoize.inputs import outputs
from tiercluster.memoize.inputs.traces import Input, Kind, Root, Trace
from tiercluster.memoize.pickles import result_codec
from tiercluster.operations.operations import GetOp
from tiercluster.values import signed
from tiercluster.values.classes import attributes
from tiercluster.values.encodings import ENVELOPE, SIGNED, Encoding
from tiercluster.values.envelopes import Envelope, Metadata, in_envelope

Patch = pytest.MonkeyPatch
Log = pytest.LogCaptureFixture
BINDING = signed.Binding(b"key", b"trace")
MISSING = object()


NOT_FOUND = Box("not found")
ordinary = Box("a variable")


@pytest.fixture(scope="module")
def shared_client(served: ServedCluster) -> Iterator[Client]:
    with Client(served.address, timeout=WAIT_TIMEOUT_S, hmac_key=SECRET) as client:
        yield client


@pytest.fixture(autouse=True)
def _nothing_loaded() -> None:
    LOADED.clear()


def other_client(served: ServedCluster, cache: Client, **options: Any) -> Client:
    return Client(served.address, namespace=cache.namespace, timeout=WAIT_TIMEOUT_S, **options)


def stored(cache: Client, key: str = "k") -> Envelope:
    read = GetOp((api_of(cache).space.encode_key(key),), meta=True)
    entry: Envelope = runner_of(cache)(api_of(cache).read_entry(read))
    assert entry.flags == SIGNED
    return entry


def plant(cache: Client, data: bytes, flags: int = SIGNED) -> None:
    api = api_of(cache)
    assert runner_of(cache)(api.put_entry(api.space.encode_key("k"), None, flags, data))


def plant_entry(cache: Client, entry: Envelope) -> None:
    plant(cache, in_envelope(entry.data, SIGNED, Metadata(trace=entry.metadata.trace)), ENVELOPE)


# --- what is stored -------------------------------------------------------------------------------


def test_an_instance_of_a_plain_class_hits_without_a_warning(cache: Client, caplog: Log) -> None:
    found = Counted(cache, lambda: Box(numpy.arange(20_000))).hit()
    found.held += 1
    assert (type(found), found.held[-1], caplog.text) == (Box, 20_000, "")


def test_what_the_safe_codec_knows_needs_no_secret_to_be_read(
    served: ServedCluster, cache: Client
) -> None:
    Counted(cache, lambda: {"a": (1, 2)}).call()
    with other_client(served, cache) as stranger:
        assert stranger.get("k") == {"a": (1, 2)}


@pytest.mark.slow
def test_batched_and_async_functions_pickle_too(served: ServedCluster, cache: Client) -> None:
    asked: list[int] = []

    @cache.batched(key="box:{items}")
    def boxes(items: list[int]) -> list[Box]:
        asked.extend(items)
        return [*map(Box, items)]

    boxes([1, 2])
    assert ([box.held for box in boxes([2, 3])], asked) == ([2, 3], [1, 2, 3])

    async def twice() -> list[Box]:
        options: Any = {"namespace": cache.namespace, "timeout": WAIT_TIMEOUT_S}
        async with AsyncClient(served.address, hmac_key=SECRET, **options) as client:

            @client.cached(key="k")
            async def box() -> Box:
                return Box(os.urandom(8))

            return [await box(), await box()]

    first, second = asyncio.run(twice())
    assert first.held == second.held


def test_without_a_secret_one_warning_names_the_step(
    served: ServedCluster, cache: Client, caplog: Log
) -> None:
    with other_client(served, cache) as plain:
        function = Counted(plain, Box)
        assert [type(function.call()) for _ in range(2)] == [Box, Box]
        assert "set TIERCLUSTER_HMAC_KEY" in function.call.explain().detail
    [warning] = caplog.messages
    assert "set TIERCLUSTER_HMAC_KEY" in warning


@pytest.mark.usefixtures("served")  # a local client always has a secret
def test_the_secret_is_not_pickled_and_a_copy_takes_that_of_its_environment(
    cache: Client, monkeypatch: Patch
) -> None:
    @cache.cached(key="k")
    def box() -> Box:
        return Box(os.urandom(8))

    first, sent = box(), cloudpickle.dumps(box)
    assert SECRET.encode() not in sent + repr(api_of(cache).options).encode()
    assert pickle.loads(sent)().held != first.held
    monkeypatch.setenv(signed.VARIABLE, SECRET)
    assert pickle.loads(sent)().held == first.held


def test_a_short_secret_is_refused_without_being_shown(monkeypatch: Patch) -> None:
    monkeypatch.setenv(signed.VARIABLE, "hunter2")
    with pytest.raises(ValueError, match=r"^TIERCLUSTER_HMAC_KEY must be [^2]*$"):
        Client()


def test_an_earlier_secret_in_the_list_is_accepted(served: ServedCluster, cache: Client) -> None:
    Counted(cache, lambda: Box(numpy.ones(20_000))).call()
    with other_client(served, cache, hmac_key=["the secret of next year", SECRET]) as rotated:
        assert Counted(rotated, Box).call().held.sum() == 20_000


# --- attacks --------------------------------------------------------------------------------------


def assert_not_loaded(cache: Client, **options: Any) -> None:
    function = Counted(cache, lambda: Box("honest"), **options)
    assert function.call.explain().reason == "unreadable"
    assert (function.hit().held, LOADED) == ("honest", [])


def test_a_pickle_of_another_secret_is_replaced(served: ServedCluster, cache: Client) -> None:
    with other_client(served, cache, hmac_key="the secret of a stranger") as stranger:
        Counted(stranger, Canary).call()
    assert_not_loaded(cache)


@pytest.mark.slow_after_first
@pytest.mark.parametrize("options", [{}, {"serializer": "pickle"}, {"lock": True}, {"stale": 9}])
@pytest.mark.parametrize("flags", [Encoding.PICKLE, Encoding.PICKLE_SECTIONS, SIGNED])
def test_an_unsigned_pickle_is_replaced(cache: Client, flags: int, options: dict[str, Any]) -> None:
    plant(cache, pickle.dumps(Canary()), flags)
    assert_not_loaded(cache, **options)


def test_a_pickle_of_another_key_is_replaced(cache: Client) -> None:
    cache.cached(key="other")(lambda: Canary())()
    plant_entry(cache, stored(cache, "other"))
    assert_not_loaded(cache)


def test_a_pickle_of_another_namespace_is_replaced(cache: Client) -> None:
    other = cache.namespaced(f"{cache.namespace}2")
    Counted(other, Canary).call()
    plant_entry(cache, stored(other))
    assert_not_loaded(cache)


@pytest.mark.parametrize("trace", [None, b"", Trace(used_network=True).pack() + bytes(16)])
def test_a_pickle_without_its_own_trace_is_replaced(cache: Client, trace: bytes | None) -> None:
    Counted(cache, Canary).call()
    if trace is None:
        plant(cache, stored(cache).data)
    else:
        plant_entry(cache, stored(cache)._replace(metadata=Metadata(trace=trace)))
    assert_not_loaded(cache)


def test_a_strangers_trace_imports_no_library(cache: Client) -> None:
    trace = Trace((Input(Kind.PICKLED, Root.NONE, b"this"),)).pack() + bytes(16)
    plant_entry(cache, Envelope(Metadata(trace=trace), b"", SIGNED))
    Counted(cache, Box).hit()
    assert "this" not in sys.modules


def test_only_the_function_loads_its_pickle(served: ServedCluster, cache: Client) -> None:
    Counted(cache, Canary).call()
    with other_client(served, cache, serializer="pickle", hmac_key=SECRET) as trusting:
        for read in (cache.get, cache.gets, trusting.get):
            with pytest.raises(SerializationError, match="only its cached function"):
                read("k")
    assert len(cache.functions()) == 1
    assert (cache.get_or_set("k", 7), LOADED) == (7, [])


def test_each_byte_of_a_pickle_and_its_arrays_is_signed(monkeypatch: Patch) -> None:
    monkeypatch.setattr(signed, "STEP_BYTES", 2)
    secret = signed.Secret((SECRET.encode(),))
    pickled = signed.Pickled(b"stream", [b"first", b"second"])
    data = b"".join(signed.sign(pickled, secret, BINDING))
    accepted = []
    for at in range(len(data)):
        for changed in (data[:at], data[:at] + bytes((data[at] ^ 1,)) + data[at + 1 :]):
            try:
                accepted.append(signed.verify(changed, secret, BINDING))
            except SerializationError:
                continue
    assert accepted  # with another byte in the padding
    assert all(value == pickled for value in accepted)


def test_a_mapped_file_that_changes_after_the_check_does_not_change_the_pickle() -> None:
    secret = signed.Secret((SECRET.encode(),))
    pickled = signed.Pickled(b"stream", [b"array"])
    mapped = bytearray(b"".join(signed.sign(pickled, secret, BINDING)))
    found = signed.verify(mapped, secret, BINDING)
    mapped[:] = bytes(len(mapped))
    assert found == (b"stream", [bytes(5)])


# --- what would be lost ---------------------------------------------------------------------------


class DropsIndex:
    def __init__(self) -> None:
        self._index = [1]

    def __getstate__(self) -> object:
        return {"_index": None}


class Closes:
    def __del__(self) -> None:
        pass


class Tagged(numpy.ndarray):
    pass


def with_unit(item: Any) -> Any:
    item.unit_of_length = "m"
    return item


def animation() -> Any:
    Image.new("L", (2, 2)).save("a.gif", append_images=[Image.new("L", (2, 2), 99)])
    with Image.open("a.gif") as image:
        assert image.is_animated
        return image


def closed_connection() -> sqlite3.Connection:
    connection = sqlite3.connect(":memory:")
    connection.close()
    return connection


@pytest.mark.slow_after_first
@pytest.mark.parametrize(
    ("make", "why"),
    [
        (lambda: with_unit(pandas.DataFrame({"a": [1]})), "'unit_of_length' would be lost"),
        (lambda: Box([with_unit(pandas.Series([1]))]), "'unit_of_length' would be lost"),
        (
            lambda: with_unit(numpy.ones(1).view(Tagged)),
            "leaves out its attribute 'unit_of_length'",
        ),
        (lambda: Box(DropsIndex()), "DropsIndex leaves out its attribute '_index'"),
        (lambda: Box(object()), "plain object()"),
        (Closes, "__del__"),
        (multiprocessing.Pipe, "an open file"),
        (lambda: Box(weakref.finalize(Box(), int)), "another resource"),
        (lambda: numpy.memmap("a.bin", mode="w+", shape=(1,)), "no longer reach its file"),
        (animation, "current frame"),
        (lambda: Box(closed_connection()), "cannot pickle 'sqlite3.Connection'"),
        (lambda: (letter for letter in "ab"), "cannot pickle 'generator'"),
        (lambda: Box(lambda: 1), "<lambda>"),
    ],
)
def test_what_would_not_come_back_is_returned_with_one_warning(
    cache: Client, caplog: Log, monkeypatch: Patch, tmp_path: Path, make: Any, why: str
) -> None:
    monkeypatch.chdir(tmp_path)
    function = Counted(cache, make)
    assert all(function.call() is not None for _ in range(2))
    told = function.call.explain()
    [warning] = caplog.messages
    assert (function.runs, told.reason) == (2, "not stored")
    assert why in told.detail
    assert why in warning


def test_a_function_that_asks_for_pickle_leaves_the_choice_to_the_class(cache: Client) -> None:
    assert vars(Counted(cache, DropsIndex, serializer="pickle").hit()) == {"_index": None}


class Guarded:
    def __init__(self) -> None:
        self.rows = [1.5]
        self.count = 1
        self.lock = threading.Lock()

    @cached_property
    def total(self) -> float:
        return sum(self.rows)

    def __getstate__(self) -> object:
        return self.rows

    def __setstate__(self, rows: list[float]) -> None:
        self.rows = list(rows)
        self.count = len(rows)
        self.lock = threading.Lock()


def test_a_class_may_leave_out_a_lock_a_cached_property_and_a_derived_number(cache: Client) -> None:
    used = Guarded()
    assert Counted(cache, lambda: used.total and used).hit().total == 1.5


class Resets(Box):
    def __setstate__(self, state: object) -> None:
        self.held = None


@pytest.mark.slow
def test_an_object_that_is_not_restored_is_a_miss(cache: Client) -> None:
    function = Counted(cache, lambda: Resets(7))
    assert [function.call().held for _ in range(2)] == [7, 7]
    assert "Resets does not restore its attribute 'held'" in function.call.explain().detail


def test_sentinels_keep_their_identity_and_variables_are_copied(cache: Client) -> None:
    generator = numpy.random.mtrand._rand  # noqa: SLF001 - SciPy's distributions hold it
    *sentinels, copied = Counted(cache, lambda: [MISSING, NOT_FOUND, generator, ordinary]).hit()
    assert [*map(id, sentinels)] == [*map(id, (MISSING, NOT_FOUND, generator))]
    assert copied is not ordinary


def test_a_library_may_have_tokens_of_its_own(cache: Client) -> None:
    found = Counted(cache, lambda: argparse.Namespace(tokens=[object()], rest=...)).hit()
    assert (type(found.tokens[0]), found.rest) == (object, ...)


def test_a_hard_mask_in_a_pickle_stays_hard(cache: Client) -> None:
    assert Counted(cache, lambda: Box(numpy.ma.array([1], hard_mask=True))).hit().held.hardmask


def test_a_constant_that_has_changed_is_a_miss(cache: Client, monkeypatch: Patch) -> None:
    function = Counted(cache, lambda: NOT_FOUND)
    function.call()
    monkeypatch.setattr(NOT_FOUND, "held", "another")
    assert "NOT_FOUND has changed" in function.call.explain().detail


class Registered(DropsIndex):
    pass


def test_a_registered_type_in_a_pickle_is_stored_as_its_parts(cache: Client) -> None:
    register_type(Registered, parts=(), encode=lambda item: (), decode=Registered)
    assert vars(Counted(cache, lambda: Box(Registered())).hit().held) == {"_index": [1]}


@pytest.mark.slow
def test_the_tensors_of_a_model_keep_their_gradients_and_a_graph_is_refused(cache: Client) -> None:
    torch = pytest.importorskip("torch")
    model = torch.nn.Linear(200, 200)
    with_unit(model.weight)
    model(torch.ones(200)).sum().backward()
    found = Counted(cache, lambda: model).hit()
    assert (found.weight.unit_of_length, type(found.weight)) == ("m", torch.nn.Parameter)
    assert torch.equal(found.weight.grad, model.weight.grad)
    with_graph = Counted(cache.namespaced(uuid.uuid4().hex), lambda: Box(model(torch.ones(200))))
    with_graph.call()
    assert "autograd graph" in with_graph.call.explain().detail


# --- what has changed since -----------------------------------------------------------------------


def write(path: str, number: int) -> str:
    Path(path).parent.mkdir(parents=True, exist_ok=True)
    Path(path).write_text(f"a\n{number}\n")
    return path


@pytest.mark.slow
@pytest.mark.parametrize(
    "refer",
    [Box, polars.scan_csv, lambda path: Box(Path(path).parent), lambda path: Box("out/*/*.csv")],
)
def test_a_result_is_good_while_the_files_that_it_has_written_are_intact(
    cache: Client, monkeypatch: Patch, tmp_path: Path, refer: Any
) -> None:
    monkeypatch.chdir(tmp_path)
    function = Counted(cache, lambda: refer(write("out/today/rows.csv", 1)))
    function.hit()
    write("out/today/rows.csv", 77)
    assert function.call.explain().changed == ("size or time of the file out/today/rows.csv",)
    function.call()
    assert Path("out/today/rows.csv").read_text() == "a\n1\n"


def test_a_result_is_not_stored_if_it_names_a_folder_with_too_many_files(
    cache: Client, monkeypatch: Patch, tmp_path: Path, caplog: Log
) -> None:
    monkeypatch.setattr(outputs, "MAX_ENTRIES", 0)
    monkeypatch.setattr(result_codec, "CLOCK_LAG_S", -60)  # so that no output is among the first
    write(f"{tmp_path}/rows.csv", 1)
    function = Counted(cache, lambda: Box(tmp_path))
    function.call()
    assert not function.call.explain()
    assert "too many to check" in caplog.text


def test_an_output_counts_after_many_other_names(cache: Client, tmp_path: Path) -> None:
    names = [f"{number}.csv" for number in range(10_001)]
    function = Counted(cache, lambda: Box([*names, write(f"{tmp_path}/rows.csv", 1)]))
    function.hit()
    write(f"{tmp_path}/rows.csv", 77)
    assert not function.call.explain()


APP = """
from caches import cache
@cache.cached(key="k")
def f():
    import shelf
    return shelf.Book("a title")
"""
SHELF = """
    __version__ = "1.0"

    class Book:
        def __init__(self, title): self.title = title
"""
RECORD = """
    import dataclasses

    @dataclasses.dataclass
    class Book:
        title: str
"""


def with_library(project: Project, source: str) -> Any:
    return project.load(APP, {"shelf.py": source}, within="site-packages").f


@pytest.mark.slow
def test_another_version_of_a_library_is_a_miss_that_says_why(
    project: Project, caplog: Log
) -> None:
    with_library(project, SHELF)()
    assert with_library(project, SHELF).explain()
    upgraded = with_library(project, SHELF.replace("1.0", "2.0"))
    assert str(upgraded.explain()) == ("app.f: miss, changed: version of shelf (from 1.0 to 2.0)")
    upgraded()
    assert upgraded.explain().reason == "hit"
    assert "version of shelf (from 1.0 to 2.0)" in caplog.text


def test_a_pickle_that_cannot_be_loaded_is_explained_and_replaced(project: Project) -> None:
    without_class = """
        __version__ = "1.0"

        def Book(title): return 7
    """
    with_library(project, SHELF)()
    changed = with_library(project, without_class)
    assert "its pickle cannot be loaded" in changed.explain().detail
    assert (changed(), changed.explain().reason) == (7, "hit")


@pytest.mark.slow
def test_a_record_of_a_library_that_the_function_imports_hits_before_that_import(
    project: Project,
) -> None:
    with_library(project, RECORD)()
    assert with_library(project, RECORD).explain()


def test_a_class_of_the_users_with_other_fields_is_a_miss(project: Project) -> None:
    with_pages = """
        import dataclasses

        @dataclasses.dataclass
        class Book:
            title: str
            pages: int = 0
    """
    app = APP.replace('"a title"', "range(1).__iter__()")
    project.load(app, {"shelf.py": RECORD}).f()
    edited = project.load(app, {"shelf.py": with_pages}).f
    assert "Book has changed" in edited.explain().detail


class RefusedError(Exception):
    def __init__(self, name: str, status: int = 400) -> None:
        super().__init__(f"refused {name}")
        self.status = status


class AbsentError(FileNotFoundError):
    def __init__(self, *, name: str) -> None:
        super().__init__(2, "absent", name)


class Words(set[str]):
    def __init__(self, text: str) -> None:
        super().__init__(str(text).split())


@pytest.mark.slow_after_first
@pytest.mark.parametrize("value", [RefusedError("tea", 404), AbsentError(name="a"), Words("tea")])
def test_a_constructor_is_not_called_with_the_arguments_of_its_base(
    cache: Client, value: Any
) -> None:
    found = Counted(cache, lambda: Box(value)).hit().held
    assert (type(found), str(found), vars(found)) == (type(value), str(value), vars(value))


class Registry:
    """Like that of Pint, whose pickles come back with a registry of the library's."""

    def __init__(self) -> None:
        self.Quantity: Any = type("Quantity", (Quantity,), {"registry": self})


class Quantity(Box):
    def __reduce__(self) -> tuple[Any, ...]:
        return Quantity, (self.held,)


units = Registry()


def test_a_class_that_a_global_has_made_is_found_through_it(cache: Client) -> None:
    found = Counted(cache, lambda: units.Quantity(3)).hit()
    assert (type(found), found.held) == (units.Quantity, 3)


class Prefixed(str):
    __slots__ = ()

    def __new__(cls, text: str) -> Any:
        return super().__new__(cls, f"p-{text}")


class Doubling(OrderedDict[str, Any]):
    def __init__(self, factor: int) -> None:
        self.factor = factor
        self["a"] = 1

    def __setitem__(self, key: str, value: Any) -> None:
        super().__setitem__(key, value * self.factor)


class Shifting(list[int]):
    def extend(self, values: Any) -> None:
        super().extend(value + 1 for value in values)


@pytest.mark.parametrize("value", [Prefixed("a"), Doubling(2), Shifting([1, 2])])
def test_the_contents_of_a_subclass_are_not_converted_again(cache: Client, value: Any) -> None:
    found = Counted(cache, lambda: Box(value)).hit().held
    assert (type(found), found, attributes(found)) == (type(value), value, attributes(value))


class Measured(numpy.ndarray[Any, Any]):
    channel: int


@pytest.mark.slow
def test_an_attribute_is_not_taken_for_an_equal_number_in_the_pickle(cache: Client) -> None:
    array = numpy.zeros(2).view(Measured)
    array.channel = 1
    counted = Counted(cache, lambda: array)
    assert [counted.call().channel for _ in range(2)] == [1, 1]


class Rebuilt:
    """Its pickle has only the words, from which loading makes the rest again."""

    def __init__(self, *words: str) -> None:
        self.words = words
        self.index = {word: at for at, word in enumerate(words)}
        self.local = threading.local()

    def __reduce__(self) -> Any:
        return Rebuilt, self.words


def test_a_class_that_pickles_itself_is_believed_unless_its_copy_differs(cache: Client) -> None:
    def build(given: Rebuilt, extra: str) -> Rebuilt:
        made = Rebuilt(*given.words)
        made.index |= dict.fromkeys(extra, 9)
        return made

    cached = cache.cached(build)
    for extra, reason in (("", "hit"), ("z", "not stored")):
        cached(Rebuilt("a", "b"), extra)
        assert cached.explain(Rebuilt("a", "b"), extra).reason == reason
    assert cached(Rebuilt("a", "b"), "").index == {"a": 0, "b": 1}
    assert not cached.explain(Rebuilt("a", "c"), "")


class Journal:
    def __init__(self, path: str) -> None:
        self.path = path
        self.file = open(path, "w")  # noqa: SIM115

    def __reduce__(self) -> Any:
        return Journal, (self.path,)


@pytest.mark.usefixtures("lenient")
def test_no_trial_copy_empties_a_file_that_the_result_writes(cache: Client, tmp_path: Path) -> None:
    @cache.cached
    def write(path: str) -> Journal:
        journal = Journal(path)
        with journal.file:
            journal.file.write("precious")
        return journal

    write(str(tmp_path / "log"))
    assert (tmp_path / "log").read_text() == "precious"


class Word:
    def __init__(self, text: object) -> None:
        self.text = text
        self._hash = hash(text)

    def __hash__(self) -> int:
        return self._hash


def test_a_saved_hash_is_refused_unless_it_is_the_same_in_every_process(
    cache: Client, caplog: Log
) -> None:
    assert Counted(cache.namespaced(uuid.uuid4().hex), lambda: Word(7)).hit().text == 7

    function = Counted(cache, lambda: Word("tea"))
    function.call()
    assert not function.call.explain()
    assert "Word._hash holds a hash()" in caplog.text


def test_a_future_of_dask_is_refused(cache: Client, caplog: Log, monkeypatch: Patch) -> None:
    library = ModuleType("distributed")
    future_class = vars(library)["Future"] = type("Future", (), {"__module__": "distributed"})
    monkeypatch.setitem(sys.modules, "distributed", library)

    function = Counted(cache, lambda: Box(future_class()))
    function.call()
    assert not function.call.explain()
    assert "it holds a Future" in caplog.text


def test_an_exception_keeps_its_cause(cache: Client) -> None:
    error = ValueError("no price")
    error.__cause__ = KeyError("tea")
    copy = Counted(cache, lambda: error).hit()
    assert (repr(copy), repr(copy.__cause__)) == (repr(error), "KeyError('tea')")
