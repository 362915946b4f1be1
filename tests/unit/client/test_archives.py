"""`export_archive` and `import_archive`, between two clusters in memory."""

from __future__ import annotations

import json
import os
import pickle
import time
import zipfile
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import Mock, patch

import numpy
import pytest

from tests.harness.pickled_results import LOADED, SECRET, Box, Canary
from tests.harness.process import WAIT_TIMEOUT_S
from tests.harness.served_cluster import ServedCluster
from tiercluster import AsyncClient, Client, Imported, export_archive, import_archive
from tiercluster.client.archives import container, exports, imports
from tiercluster.client.archives.container import Batch, Entry, Note, Retention
from tiercluster.client.setup import api_of, runner_of
from tiercluster.cluster import scans
from tiercluster.cluster.protocol.messages import Kind
from tiercluster.common import codec
from tiercluster.errors import ArchiveError, TierclusterError, UnknownRef
from tiercluster.memoize.calls.claims import MAX_ATTACHED_BYTES
from tiercluster.node.settings import TierSettings
from tiercluster.operations.local_directory import LocalDirectory
from tiercluster.procedures.local_secret import LocalSecret
from tiercluster.values.encodings import COMPRESSED, MANIFEST, RAW, SIGNED, cost_flags
from tiercluster.values.limits import MAX_VALUE_BYTES

OTHER_SECRET = "another secret, as long"
FOREVER = Retention(0.0, None, 0.0, False)
Connect = Callable[..., Client]


@pytest.fixture(scope="module")
def served() -> Iterator[tuple[ServedCluster, ServedCluster]]:
    with ServedCluster(2) as one, ServedCluster(2, name="c2") as other:
        yield one, other


@pytest.fixture
def connect(served: tuple[ServedCluster, ...], namespace: str) -> Iterator[Connect]:
    opened: list[Client] = []

    def to(cluster: int, **options: Any) -> Client:
        options = {"namespace": namespace, "timeout": WAIT_TIMEOUT_S, **options}
        opened.append(Client(served[cluster].address, **options))
        return opened[-1]

    yield to
    for client in opened:
        client.close()
    LOADED.clear()


@pytest.fixture
def source(connect: Connect) -> Client:
    return connect(0)


@pytest.fixture
def target(connect: Connect) -> Client:
    return connect(1)


@pytest.fixture
def file(tmp_path: Path) -> Path:
    return tmp_path / "results.zip"


def counts(done: Imported) -> dict[str, int]:
    all_counts = {outcome.value: getattr(done, outcome) for outcome in imports.Outcome}
    return {name: count for name, count in all_counts.items() if count}


def moved(source: Client, target: Client, file: Path, **options: Any) -> dict[str, int]:
    export_archive(source, file)
    return counts(import_archive(target, file, **options))


def fresh(number: int) -> bytes:
    """No two runs return the same."""
    return os.urandom(8)


def other(number: int) -> bytes:
    return os.urandom(9)


def boxed(size: int) -> Box:
    return Box([os.urandom(8), numpy.arange(size)])


def boxed_noise(size: int) -> Box:
    """Return a box that does not compress, so that its pickle is stored as it is."""
    return Box([os.urandom(8), numpy.random.default_rng(0).integers(2**63, size=size)])


def canary() -> Canary:
    return Canary()


def write(file: Path, batch: Batch, **members: bytes) -> None:
    """As a forger would."""
    with zipfile.ZipFile(file, "w") as archive:
        archive.writestr("0.cbor", codec.dumps(codec.to_plain(batch)))
        description = json.dumps({**container.VERSIONS, "batches": 1})
        archive.writestr("tiercluster.json", description)
        for name, data in members.items():
            archive.writestr(name, data)


# --- what travels ---------------------------------------------------------------------------------


@pytest.mark.slow
def test_a_result_hits_and_is_listed_explained_and_invalidated_in_the_target(
    source: Client, target: Client, file: Path
) -> None:
    here, there = (cache.cached(tags=["all"])(fresh) for cache in (source, target))
    results = [here(1), here(2)]
    assert moved(source, target, file) == {"imported": 2}
    assert [replace(result, age_s=0) for result in there.results()] == [
        replace(result, age_s=0) for result in here.results()
    ]
    assert "option version" in str(target.cached(tags=["all"], version=2)(fresh).explain(1))
    assert [there(1), there(2)] == results
    assert there.invalidate(1)
    assert [function.results for function in target.functions()] == [1]
    target.invalidate_tag("all")
    assert there(2) != results[1]


def test_a_value_keeps_its_cost_and_persistence(source: Client, target: Client, file: Path) -> None:
    source.set("cheap", 1)
    source.set("costly", "x", cost=30, persist=False)
    source.set("kept", {"a": [1.5]}, persist=True)
    moved(source, target, file)
    read = exports._ExportRead(api_of(target).space.encode_keys(["cheap", "costly", "kept"]))  # noqa: SLF001 - no other read has the cost
    runner_of(target)(step for step in [read])
    found = [read.retention(at) for at in range(3)]
    assert [cost_flags(entry.cost_s) for entry in found] == [0, cost_flags(30), 0]
    assert [entry.is_persistent for entry in found] == [False, False, True]
    assert (target.incr("cheap"), target.get("kept")) == (2, {"a": [1.5]})


@pytest.mark.parametrize(("later_s", "left_s"), [(1000, 2600), (-1000, 3600)])
def test_the_time_since_the_export_counts_but_a_slow_clock_adds_none(
    source: Client, target: Client, file: Path, later_s: int, left_s: int
) -> None:
    source.set("short", 1, ttl=500)
    source.set("long", 1, ttl=3600)
    source.set("endless", 1)
    with patch.object(exports, "time") as clock:
        clock.time.return_value = time.time() - later_s
        found = moved(source, target, file)
    assert found == ({"imported": 2, "expired": 1} if later_s > 0 else {"imported": 3})
    assert left_s - 60 < (target.ttl("long") or 0) <= left_s
    assert target.ttl("endless") == float("inf")


def test_a_changed_input_file_still_recomputes(source: Client, target: Client, file: Path) -> None:
    name = str(file.with_name("input.txt"))

    def read() -> tuple[str, bytes]:
        with open(name) as opened:
            return opened.read(), os.urandom(8)

    Path(name).write_text("old")
    result = source.cached(read)()
    moved(source, target, file)
    assert target.cached(read)() == result
    Path(name).write_text("newer")
    assert target.cached(read)()[0] == "newer"


def test_only_what_is_chosen_travels(source: Client, target: Client, file: Path) -> None:
    kept = source.cached(key="custom:{number}")(fresh)(1)
    one = source.cached(other)
    one(1), one(2), source.set("plain", 1)
    assert export_archive(source, file, functions=["fresh"], keys=[one.key_for(2)]).values == 2
    import_archive(target, file)
    assert set(target.scan()) == {"custom:1", one.key_for(2)}
    assert [listed.results for listed in target.functions()] == [1, 1]
    assert target.cached(key="custom:{number}")(fresh)(1) == kept


@pytest.mark.slow
def test_all_namespaces_travel_by_default_and_unlisted_ones_are_reported(file: Path) -> None:
    with ServedCluster(1) as cluster, Client(cluster.address, timeout=WAIT_TIMEOUT_S) as client:
        for number in range(100):
            client.namespaced(f"n{number}").set("key", number)
        assert export_archive(client, file) == exports.Exported(100, 190, 0, ())
        client.set("key", 1)
        [gap] = export_archive(client, file).gaps
        assert "about 1 values may be missing" in gap
        with pytest.raises(ValueError, match="100 namespaces"):
            import_archive(client, file, into="one")


def test_an_export_gives_up_if_the_namespaces_are_not_listed(connect: Connect, file: Path) -> None:
    for limit in ("MAX_COUNT_S", "COUNT_TRIES"):
        with patch.object(scans, limit, 0), pytest.raises(TierclusterError, match="by name"):
            export_archive(connect(0, namespace=""), file)


def test_a_node_that_is_down_is_reported(file: Path) -> None:
    with ServedCluster(3) as cluster, Client(cluster.address, timeout=WAIT_TIMEOUT_S) as client:
        cluster.down("n3")
        [gap] = export_archive(client, file, namespaces=[""]).gaps
    assert gap.startswith("n3 is down")


@pytest.mark.slow
def test_many_small_values_take_few_requests(
    served: tuple[ServedCluster, ...], source: Client, target: Client, file: Path
) -> None:
    for tag in "ab":
        source.set_many({f"{tag}{n}": n for n in range(550)}, tags=[tag])
    before = source.stats().calls
    assert moved(source, target, file) == {"imported": 1100}
    assert source.stats().calls - before + target.stats().calls < 35


# --- what is there stays, and what was invalidated stays so ---------------------------------------


def test_no_value_is_replaced_and_a_second_import_sends_none(
    served: tuple[ServedCluster, ...], source: Client, target: Client, file: Path
) -> None:
    source.set_many({"plain": "old", "tagged": "old", "new": "old"})
    target.set("plain", "mine")
    target.set("tagged", "mine", tags=["t"])
    assert moved(source, target, file) == {"imported": 1, "present": 2}
    assert [*target.get_many(["plain", "tagged", "new"]).values()] == ["mine", "mine", "old"]
    writes = [len(node.asked(Kind.STORE)) for node in served[1].nodes.values()]
    assert counts(import_archive(target, file)) == {"present": 3}
    assert writes == [len(node.asked(Kind.STORE)) for node in served[1].nodes.values()]


@pytest.mark.parametrize("was_dead", [False, True])
def test_a_value_that_is_stored_during_the_import_stays(
    source: Client, target: Client, file: Path, was_dead: bool
) -> None:
    source.set("key", "old")
    if was_dead:
        target.set("key", "dead", tags=["t"])
        target.invalidate_tag("t")

    # This step runs after the import has found the key to be free, and before it writes.
    def store_a_newer_value(*_: object) -> None:
        target.set("key", "newer")

    with patch.object(imports.Importer, "_refuse_or_sign_pickle", store_a_newer_value):
        assert moved(source, target, file) == {"present": 1}
    assert target.get("key") == "newer"


def test_what_was_invalidated_before_the_export_does_not_travel(source: Client, file: Path) -> None:
    source.set("dead", 1, tags=["t"])
    source.invalidate_tag("t")
    during_a_claim = source.cached(key="claimed")(lambda: export_archive(source, file).values)
    assert during_a_claim() == 0


def test_an_import_brings_back_its_own_values_but_no_others_of_their_tag(
    source: Client, file: Path
) -> None:
    source.set_many({"exported": 1, "left": 2}, tags=["t"])
    export_archive(source, file, keys=["exported"])
    source.invalidate_tag("t")
    assert counts(import_archive(source, file)) == {"imported": 1}
    assert source.get_many(["exported", "left"]) == {"exported": 1}


@pytest.mark.parametrize("size", [10, pytest.param(MAX_VALUE_BYTES + 1, marks=pytest.mark.slow)])
def test_a_result_is_stored_by_the_same_write_as_its_record(
    source: Client, target: Client, file: Path, size: int
) -> None:
    def interrupted(*arguments: Any) -> Any:
        yield from store_values(*arguments)
        raise KeyboardInterrupt

    store_values = imports.Importer._store_values  # noqa: SLF001
    source.cached(tags=["t"])(lambda count: bytes(count))(size)
    source.set("without a record", 1)
    for _ in ("absent", "invalidated"):
        interruption = patch.object(imports.Importer, "_store_values", interrupted)
        with interruption, pytest.raises(KeyboardInterrupt):
            moved(source, target, file)
        assert [function.results for function in target.functions()] == [1]
        assert counts(import_archive(target, file)) == {"present": 2}
        target.invalidate_tag("t")


def test_the_records_of_one_write_are_limited() -> None:
    record = Mock(value=bytes(MAX_ATTACHED_BYTES // 2 - 1))
    value = Mock(item=Mock(record=record))  # two of these records fit into one write
    writes = imports._group_into_writes([value] * 5)  # noqa: SLF001
    assert [len(write.values) for write in writes] == [2, 2, 1]


@pytest.mark.slow
def test_what_a_full_cache_has_evicted_again_is_not_counted_as_imported(
    source: Client, namespace: str, file: Path
) -> None:
    source.set_many({f"k{n}": os.urandom(40_000) for n in range(300)})
    tier = TierSettings(2**21, 5)
    with (
        ServedCluster(1, hot=tier, warm=tier, cold=tier) as small,
        Client(small.address, namespace=namespace, timeout=WAIT_TIMEOUT_S) as target,
    ):
        found = moved(source, target, file)
        there = len([*target.scan()])
    assert 0 < there < 300
    assert found == {"imported": there, "no_room": 300 - there}


# --- pickles --------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("size", [1, 100_000])
def test_a_signed_pickle_hits_under_the_same_secret_also_in_another_namespace(
    connect: Connect, namespace: str, file: Path, size: int
) -> None:
    source = connect(0, hmac_key=SECRET)
    target = connect(1, hmac_key=[OTHER_SECRET, SECRET], namespace=f"{namespace}-2")
    result = source.cached(boxed)(size)
    assert export_archive(source, file).signed_pickles == 1
    assert SECRET.encode() not in file.read_bytes()
    assert import_archive(target, file, into=target.namespace).namespaces == (target.namespace,)
    reader = connect(1, hmac_key=OTHER_SECRET, namespace=target.namespace)
    assert reader.cached(boxed)(size).held[0] == result.held[0]
    assert [function.results for function in reader.functions()] == [1]


def test_a_pickle_of_this_users_local_secret_gets_that_of_the_target(
    connect: Connect, file: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(file.with_name("state")))
    source = connect(0, hmac_key=LocalSecret(LocalDirectory(file.with_name("cache"))).keys())
    target, result = connect(1, hmac_key=SECRET), source.cached(boxed)(1)
    assert moved(source, target, file) == {"imported": 1}
    assert target.cached(boxed)(1).held[0] == result.held[0]


def test_a_strangers_pickle_is_left_out_unless_it_is_trusted_and_is_never_loaded(
    connect: Connect, file: Path
) -> None:
    source, target = connect(0, hmac_key=OTHER_SECRET), connect(1, hmac_key=SECRET)
    source.cached(serializer="pickle")(canary)()
    export_archive(source, file)
    assert import_archive(connect(1), file, trust_pickles=True).reasons == (imports.NO_SECRET,)
    done = import_archive(target, file)
    assert (counts(done), done.reasons) == ({"untrusted": 1}, (imports.OTHER_SECRET,))
    assert not [*target.scan()]
    assert counts(import_archive(target, file, trust_pickles=True)) == {"imported": 1}
    assert not LOADED
    assert target.cached(serializer="pickle")(canary)() == "planted"


@pytest.mark.slow
def test_no_change_to_a_signed_pickle_gets_a_signature(connect: Connect, file: Path) -> None:
    source, target = connect(0, hmac_key=SECRET), connect(1, hmac_key=SECRET)
    source.cached(boxed_noise)(10_000)
    export_archive(source, file)
    with container.open_archive(file) as archive:
        [(batch, _)] = archive.batches()
    [entry] = batch.entries
    data = entry.value
    assert isinstance(data, bytes)
    assert entry.encoding == SIGNED
    # The lengths, the signature, the count, salt and tag of the arrays, pickle and array.
    places = (7, 64, 103, 128, 135, 140, 170, 191, 260, data.index(b"Box"), len(data) - 1)
    changed = [data[:at] + bytes([data[at] ^ 1]) + data[at + 1 :] for at in places]
    forged = [replace(entry, key=b"another key"), replace(entry, trace=b"")]
    forged += [replace(entry, value=value) for value in (*changed, data[:-1], b"")]
    for forgery in forged:
        write(file, replace(batch, entries=(forgery,)))
        assert counts(import_archive(target, file)) == {"untrusted": 1}


@pytest.mark.slow
@pytest.mark.parametrize("change", [{"key": b"another key"}, {"trace": b""}], ids=["key", "trace"])
def test_a_compressed_pickle_is_signed_with_its_key_and_trace(
    connect: Connect, file: Path, change: dict[str, Any]
) -> None:
    source, target = connect(0, hmac_key=SECRET), connect(1, hmac_key=SECRET)
    source.cached(boxed)(10_000)
    export_archive(source, file)
    with container.open_archive(file) as archive:
        [(batch, _)] = archive.batches()
    [entry] = batch.entries
    assert entry.encoding == COMPRESSED

    write(file, replace(batch, entries=(replace(entry, **change),)))
    assert counts(import_archive(target, file)) == {"untrusted": 1}


@pytest.mark.parametrize("serializer", ["pickle", pickle])
def test_an_unsigned_pickle_needs_trust(connect: Connect, file: Path, serializer: Any) -> None:
    source, target = connect(0, serializer=serializer), connect(1, serializer=serializer)
    source.set("key", Canary())
    assert moved(source, target, file) == {"untrusted": 1}
    assert target.get("key") is None
    assert moved(source, target, file, trust_pickles=True) == {"imported": 1}
    assert target.get("key") == "planted"


# --- bad files ------------------------------------------------------------------------------------


@pytest.mark.slow
def test_a_cut_or_a_changed_byte_anywhere_is_refused_or_changes_nothing(
    source: Client, file: Path
) -> None:
    def content() -> list[tuple[Batch, int]] | None:
        try:
            with container.open_archive(file) as archive:
                return [*archive.batches()]
        except ArchiveError:
            return None

    source.set("key", "value", tags=["t"])
    export_archive(source, file)
    data, intact = file.read_bytes(), content()
    assert intact
    for at in range(len(data)):
        file.write_bytes(data[:at])
        assert content() is None
        for bits in (1, 0xFF):
            file.write_bytes(data[:at] + bytes([data[at] ^ bits]) + data[at + 1 :])
            assert content() in (None, intact)


def test_damage_at_the_end_keeps_out_the_beginning(
    source: Client, target: Client, file: Path
) -> None:
    source.set_many({"a": "the first", "b": "the second"})
    with patch.object(container, "BATCH_BYTES", 1):
        export_archive(source, file)
    data = bytearray(file.read_bytes())
    data[max(data.index(b"the first"), data.index(b"the second"))] ^= 1
    file.write_bytes(data)
    with pytest.raises(ArchiveError, match="is damaged"):
        import_archive(target, file)
    assert not [*target.scan()]


GOOD = Entry(b"key", RAW, b"value", FOREVER)
IN_MEMBER = replace(GOOD, value=0)
FORGED = {
    "internal namespace": Batch(b"\0functions", (GOOD,), ()),
    "repeated key": Batch(b"", (GOOD, GOOD), ()),
    "too many entries": Batch(b"", tuple(replace(GOOD, key=b"%d" % n) for n in range(1001)), ()),
    "manifest": Batch(b"", (replace(GOOD, encoding=MANIFEST),), ()),
    "long key": Batch(b"", (replace(GOOD, key=bytes(1025)),), ()),
    "record": Batch(b"", (replace(GOOD, record=b"junk"),), ()),
    "note": Batch(b"", (), (Note(f"{'0' * 16}:hits", b"1", FOREVER),)),
    "missing member": Batch(b"", (replace(GOOD, value=7),), ()),
    "small member": Batch(b"", (replace(GOOD, value=1),), ()),
    "member used twice": Batch(b"", (IN_MEMBER, replace(IN_MEMBER, key=b"2")), ()),
}


@pytest.mark.parametrize("name", FORGED)
def test_a_forged_batch_is_refused(target: Client, file: Path, name: str) -> None:
    large = bytes(MAX_VALUE_BYTES + 1) if "twice" in name else b""
    write(file, FORGED[name], **{"0.bin": large, "1.bin": b"small"})
    with pytest.raises(ArchiveError, match="is damaged"):
        import_archive(target, file)


def test_a_file_that_could_fill_the_memory_is_refused(target: Client, file: Path) -> None:
    write(file, Batch(b"", (replace(GOOD, value=bytes(100_000)),), ()))
    for most, why in ((99_000, "0.cbor is too large"), (100, "too many members")):
        with (
            patch.object(container, "MAX_READ_BYTES", most),
            pytest.raises(ArchiveError, match=why),
        ):
            import_archive(target, file)
    with zipfile.ZipFile(file, "a", zipfile.ZIP_DEFLATED) as archive:
        archive.writestr("0.bin", bytes(100))
    with pytest.raises(ArchiveError, match="compression"):
        import_archive(target, file)


def test_a_cut_after_a_value_that_is_an_archive_is_refused(target: Client, file: Path) -> None:
    write(file, Batch(b"", (GOOD,), ()))
    inner = file.read_bytes()
    write(file, Batch(b"", (replace(GOOD, value=inner),), ()))
    data = file.read_bytes()
    file.write_bytes(data[: data.index(inner) + len(inner)])
    with pytest.raises(ArchiveError, match="directory is missing"):
        import_archive(target, file)


def test_a_file_that_changes_after_its_check_is_refused(file: Path) -> None:
    write(file, Batch(b"", (GOOD,), ()))
    with container.open_archive(file) as archive:
        os.truncate(file, 100)
        with pytest.raises(ArchiveError, match="it was changed"):
            archive.read(0, 10)


def test_a_newer_format_is_refused(source: Client, file: Path) -> None:
    with patch.dict(container.VERSIONS, archive=99):
        export_archive(source, file)
    with pytest.raises(ArchiveError, match="import it with the version"):
        import_archive(source, file)


def test_an_export_that_fails_leaves_the_old_file_and_no_other(source: Client, file: Path) -> None:
    source.set_many({"a": 1, "b": 2})
    export_archive(source, file, keys=["a"])
    old = file.read_bytes()
    with pytest.raises(UnknownRef, match="no function nothing"):
        export_archive(source, file, functions=["nothing"])
    with pytest.raises(UnknownRef, match="no key c"):
        export_archive(source, file, keys=["a", "c"])
    with patch.object(container, "MAX_MEMBERS", 1), pytest.raises(ArchiveError, match="at most 1"):
        export_archive(source, file)
    full = OSError(28, "No space left")
    with patch("os.fsync", side_effect=full), pytest.raises(ArchiveError, match="No space left"):
        export_archive(source, file)
    assert [path.read_bytes() for path in file.parent.iterdir()] == [old]


@pytest.mark.parametrize("is_zip", [False, True])
def test_an_export_replaces_no_other_kind_of_file(source: Client, file: Path, is_zip: bool) -> None:
    source.set("a", 1)
    file.write_text("print('a script')")
    if is_zip:
        with zipfile.ZipFile(file, "w") as archive:
            archive.writestr("0.bin", "a shard of a data set")
    old = file.read_bytes()
    with pytest.raises(ArchiveError, match="is not a tiercluster archive"):
        export_archive(source, file)
    assert file.read_bytes() == old


@pytest.mark.slow
@pytest.mark.parametrize("size_bytes", [1, MAX_VALUE_BYTES + 1])
def test_an_export_replaces_an_empty_file_and_an_archive_even_if_it_is_cut(
    source: Client, file: Path, size_bytes: int
) -> None:
    file.touch()
    assert export_archive(source, file).values == export_archive(source, file).values == 0
    source.set("a", bytes(size_bytes))
    assert export_archive(source, file).values == export_archive(source, file).values == 1
    os.truncate(file, 100)
    assert export_archive(source, file).values == 1


@pytest.mark.slow
def test_an_empty_export_does_not_replace_an_archive_with_values(
    source: Client, file: Path
) -> None:
    (cached := source.cached(fresh))(1)
    export_archive(source, file)
    old = file.read_bytes()
    cached.invalidate(1)
    with pytest.raises(ArchiveError, match="no values to export"):
        export_archive(source, file)
    assert file.read_bytes() == old
    file.unlink()
    assert export_archive(source, file).values == export_archive(source, file).values == 0


def test_bad_arguments_name_their_remedy(source: Client, file: Path) -> None:
    os.mkfifo(pipe := file.with_name("pipe"))
    for call in (export_archive, import_archive):
        with pytest.raises(ArchiveError, match="not a regular file"):
            call(source, pipe)
        with pytest.raises(ArchiveError, match="No such file"):
            call(source, file / "below")
        with pytest.raises(TypeError, match="blocking Client"):
            call(AsyncClient(), file)  # type: ignore[arg-type]
    with pytest.raises(TypeError, match="functions must be a list"):
        export_archive(source, file, functions="fresh")
