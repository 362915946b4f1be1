"""Real nodes, and a client that may write "ci*", read "team", and must not learn of HIDDEN."""

from __future__ import annotations

import json
import os
import shutil
import signal
from collections.abc import Iterator
from contextlib import closing, suppress
from dataclasses import replace
from functools import partial
from itertools import count
from pathlib import Path
from typing import Any
from unittest.mock import Mock, patch
from urllib.request import urlopen

import pytest
import zmq

from tests.harness.cluster import ClusterUnderTest, wait_until
from tests.harness.locks import take_lock
from tests.harness.process import WAIT_TIMEOUT_S
from tests.harness.records import put_record
from tiercluster import Client
from tiercluster.client.setup import api_of, runner_of
from tiercluster.cluster.large import transfer
from tiercluster.cluster.large.channels import Channel, Timeouts, connect
from tiercluster.cluster.large.tickets import REUSE_S
from tiercluster.cluster.net.curve_keys import load_client_keys
from tiercluster.cluster.protocol import messages as wire
from tiercluster.cluster.protocol.codec import decode_reply, encode_reply, encode_request
from tiercluster.cluster.protocol.messages import KINDS, Reply, Request, Status
from tiercluster.errors import AccessDenied
from tiercluster.memoize.catalog.listings import Listing
from tiercluster.node.cold.parts import PIECE_TIMEOUT_S
from tiercluster.node.store.tables.key_hashes import KeyHashes
from tiercluster.node.workers.saved_map import examine
from tiercluster.tiermap import LimitNamespace, decode_map
from tiercluster.values.keys import CATALOG, Space

HIDDEN = "merger"
LARGE = os.urandom(9 * 2**20)
AT_N1 = "{a}"
# Without its secret, the index would have the same hash for both.
TWINS = "web0319997", "ci0157876"


class Cluster(ClusterUnderTest):
    def __init__(self, directory: Path, nodes: int) -> None:
        self.keys = directory / "keys"
        env = {"TIERCLUSTER_CREDENTIALS": str(self.keys)}
        super().__init__(directory, nodes=nodes, env=env)
        self.keygen("--client=web", "--client=job")
        self.keygen("--client=ci", "--read=team", "--write=ci*")

    def keygen(self, *flags: str) -> None:
        assert self.cli("keygen", f"--out={self.keys}", *flags).code == 0

    def reload(self) -> None:
        for process in self.processes.values():
            process.send(signal.SIGHUP)

    def of(self, name: str, namespace: str, **options: Any) -> Client:
        return self.client(credentials=self.keys / "clients" / name, namespace=namespace, **options)

    def ask(self, name: str, fields: wire.Fields) -> Reply:
        """Without our client, and always with the same ids."""
        keys = load_client_keys(self.keys / "clients" / name)
        kind = next(kind for kind, spec in KINDS.items() if spec.request is type(fields))
        with self.admin("n1", timeout_s=WAIT_TIMEOUT_S) as admin:
            request = Request(kind, 1, admin.hello().version, 0, b"12345678", False, fields)
        with zmq.Context() as context, context.socket(zmq.DEALER) as socket:
            socket.curve_publickey, socket.curve_secretkey = keys.public, keys.secret
            socket.curve_serverkey, socket.linger = keys.server, 0
            socket.connect(f"tcp://{self.address()}")
            socket.send_multipart(encode_request(request))
            assert socket.poll(WAIT_TIMEOUT_S * 1000)
            return decode_reply(socket.recv_multipart())

    def page(self, path: str, node: str = "n1") -> str:
        with urlopen(f"http://127.0.0.1:{self.ports[node].http}/{path}") as answer:
            return answer.read().decode()

    def wait_logged(self, **fields: str) -> None:
        def is_logged() -> bool:
            lines = (line for node in self.ids for line in self.log(node).split("\n")[:-1])
            return any(
                fields.items() <= json.loads(line).items() for line in lines if line[:1] == "{"
            )

        wait_until(is_logged, f"a node logs {fields}")


def square(number: int) -> int:
    return number * number


def squares(numbers: list[int]) -> list[tuple[int, bytes]]:
    return [(square(number), os.urandom(8)) for number in numbers]


def is_denied(call: Any, *args: Any) -> bool:
    with suppress(AccessDenied):
        call(*args)
        return False
    return True


def is_cut(channel: Channel) -> bool:
    """Sends a byte, so the channel is never idle."""
    with suppress(OSError):
        channel.send(b".")
        return False
    return True


@pytest.fixture(scope="module", params=[1, pytest.param(3, marks=pytest.mark.slow)])
def cluster(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Cluster]:
    with (
        Cluster(tmp_path_factory.mktemp("rights"), request.param) as made,
        made.of("web", "") as web,
    ):
        for cache in map(web.namespaced, (HIDDEN, "team")):
            assert cache.set("k", 1, tags=["t"])
            assert cache.set("large", LARGE)
            cache.cached(square)(2)
        yield made


READS = (
    lambda cache: cache.get("k"),
    lambda cache: cache.get_many(["k", "large"]),
    lambda cache: cache.ttl("k"),
    lambda cache: list(cache.scan()),
    lambda cache: cache.functions(),
    lambda cache: cache.cached(square)(2),
)
WRITES = (
    lambda cache: cache.set("k", 2, tags=["u"]),
    lambda cache: cache.set("large", LARGE + b"!"),
    lambda cache: cache.incr("n", initial=0),
    lambda cache: cache.touch("k", 0),
    lambda cache: cache.delete("k"),
    lambda cache: cache.invalidate_tag("t"),
    lambda cache: take_lock(cache, "l"),
    lambda cache: cache.cached(square).clear(),
    lambda cache: cache.clear(),
)


def test_calls_need_their_right_even_if_errors_are_misses(cluster: Cluster) -> None:
    with cluster.of("ci", "", on_error="miss") as ci, cluster.of("web", "") as web:
        for name, allowed in ((HIDDEN, ()), ("team", READS), ("ci", READS + WRITES)):
            cache = ci.namespaced(name)
            assert (
                tuple(request for request in READS + WRITES if not is_denied(request, cache))
                == allowed
            )
        with pytest.raises(AccessDenied, match="'ci' may not write the namespace 'team'"):
            ci.namespaced("team").delete("k")
        for cache in (web.namespaced(HIDDEN), ci.namespaced("team")):
            assert cache.get_many(["k", "large"]) == {"k": 1, "large": LARGE}
            assert len(cache.cached(square).results()) == 1
    cluster.wait_logged(event="access_denied", credential="ci", namespace=HIDDEN, needs="read")
    cluster.wait_logged(event="prefix_delete_requested", credential="ci", namespace="ci")
    rows = cluster.cli("namespaces", "--json").json["namespaces"]
    assert {row["namespace"] for row in rows if row["denied"]} == {HIDDEN, "team"}
    assert "requests denied in team: " in cluster.cli("namespaces").out


@pytest.mark.parametrize("options", [{}, {"lock": True}, {"tags": ["new"]}], ids=str)
def test_a_reader_gets_stored_results_and_computes_the_rest(cluster: Cluster, options: Any) -> None:
    with cluster.of("ci", "team") as ci, cluster.of("web", "team") as web:
        web.set("square:3", "stored")
        function = ci.cached(key="square:{number}", **options)(square)
        assert [function(3), function(4)] == ["stored", 16]
        assert ci.get_or_set("square:5", lambda: 25, **options) == 25
        assert list(web.scan("square:")) == ["square:3"]


def test_a_reader_gets_stored_items_and_computes_the_rest(cluster: Cluster) -> None:
    with cluster.of("ci", "team") as ci, cluster.of("web", "team") as web:
        stored = web.batched(squares)([2])
        found = ci.batched(squares)([2, 3, 4])
        assert (found[:1], [square for square, _ in found]) == (stored, [4, 9, 16])
        assert len(web.batched(squares).results()) == 1
        web.batched(squares).clear()


def test_no_report_names_another_namespace(cluster: Cluster) -> None:
    with cluster.admin(timeout_s=WAIT_TIMEOUT_S) as admin:
        admin.propose(
            LimitNamespace(id="1", by="test", namespace=HIDDEN.encode(), limit_bytes=2**40)
        )
    assert HIDDEN in cluster.cli("namespaces").out
    assert HIDDEN in repr(cluster.ask("web", wire.UsageQuery()))
    assert "team" in repr(cluster.ask("ci", wire.UsageQuery()))
    for fields in (
        *(wire.Hello(), wire.StatusQuery(), wire.EventsQuery(0), wire.Subscribe(0, True)),
        *(wire.UsageQuery(), wire.TopKeysQuery()),
    ):
        assert HIDDEN not in repr(cluster.ask("ci", fields))
    assert cluster.ask("ci", wire.Scan(Space(CATALOG).prefix, 0, 9)).status is Status.DENIED
    wait_until(lambda: json.loads(cluster.page("usage.json"))["other"]["bytes"], "a count")
    for path in ("metrics", "cluster.json", "usage.json", "functions.json"):
        assert HIDDEN not in cluster.page(path)


def test_the_ids_of_another_client_do_not_fetch_its_answer(cluster: Cluster) -> None:
    theirs, ours = (
        wire.Incr(Space(namespace).encode_key(AT_N1), 1, start, None)
        for namespace, start in ((b"web", 100), (b"ci", 0))
    )
    replies = cluster.ask("web", theirs), cluster.ask("ci", ours), cluster.ask("web", theirs)
    assert [reply.fields.value for reply in replies] == [101, 1, 101]


def test_a_record_in_the_catalog_cannot_speak_for_another_namespace(cluster: Cluster) -> None:
    with cluster.of("ci", "ci") as ci:
        run = runner_of(ci)
        [listed] = run(Listing(api_of(ci.namespaced("team"))).functions())
        forged = replace(run(listed.catalog.read_records())[0], version="0" * 16, stored_at=2.0**39)
        run(put_record(api_of(ci), "f", forged))
    assert cluster.cli("functions", "--prune", "--json").json == {"deleted": 0}


def test_neither_a_claim_nor_an_attachment_writes_where_a_client_may_not(cluster: Cluster) -> None:
    own, theirs = (Space(name).encode_key(f"{AT_N1}claimed") for name in (b"ci", b"team"))
    claimed = cluster.ask("ci", wire.Get((own, theirs), claims=(1, 2))).fields.claimed
    assert [version > 0 for version in claimed] == [True, False]
    store = wire.Store(wire.Mode.CAS, (own,), (0,), b"\1", (None,), claimed[:1])
    forged = replace(store, attached_keys=(theirs,), attached_values=(b"",), attached_ttls=(None,))
    assert cluster.ask("ci", forged).status is Status.DENIED
    add = replace(forged, mode=wire.Mode.ADD, versions=())
    assert cluster.ask("ci", add).status is Status.DENIED
    assert cluster.ask("ci", wire.Peek((theirs,))).fields.versions == (0,)


def test_a_name_that_was_chosen_to_collide_reaches_nothing(cluster: Cluster) -> None:
    theirs, ours = (Space(name.encode()).prefix for name in TWINS)
    assert KeyHashes().hash_range_of(theirs) == KeyHashes().hash_range_of(ours)
    with cluster.of("web", TWINS[0]) as web, cluster.of("ci", TWINS[1]) as ci:
        values = {f"{AT_N1}{number}": bytes(2**18) for number in range(48)}  # more than hot holds
        assert not web.set_many(values)
        assert cluster.ask("ci", wire.Scan(ours, 0, 1)).fields == wire.Page((), -1)
        assert ci.clear() == 0
        assert len(list(web.scan())) == len(values)


@pytest.mark.slow
def test_a_clear_spares_a_twin_that_was_found_with_the_secret(cluster: Cluster) -> None:
    hashes, subscribe = KeyHashes(), wire.Subscribe(0, replay=True)
    hashes.use_secret(decode_map(cluster.ask("..", subscribe).fields.data).hash_secret)
    seen: dict[int, bytes] = {}
    for ours in (b"ci%08d" % number for number in count()):  # about a million, for 39 bits
        if (theirs := seen.setdefault(hashes.namespace_hash(Space(ours).prefix), ours)) != ours:
            break
    with cluster.of("web", theirs.decode()) as web, cluster.of("ci", ours.decode()) as ci:
        values = {f"{AT_N1}{number}": bytes(2**18) for number in range(48)}  # more than hot holds
        assert not web.set_many(values)
        assert ci.clear() == 0
        assert web.clear() == len(values)


def test_only_members_get_the_secret_of_the_hashes(cluster: Cluster) -> None:
    subscribe = wire.Subscribe(0, replay=True)
    secret = decode_map(cluster.ask("..", subscribe).fields.data).hash_secret  # as the operator
    assert len(secret) == 16
    for fields in (wire.Hello(), wire.StatusQuery(), wire.EventsQuery(0), subscribe):
        assert secret not in b"".join(encode_reply(cluster.ask("web", fields)))
    texts = *map(cluster.page, ("metrics", "cluster.json")), *map(cluster.log, cluster.ids)
    assert not any("hash_secret" in text or secret.hex() in text for text in texts)


@pytest.mark.slow
def test_only_its_owner_can_read_the_files_with_the_secret_of_the_hashes(tmp_path: Path) -> None:
    with ClusterUnderTest(tmp_path, nodes=1) as cluster:
        with cluster.client(persist=True) as cache:
            assert cache.set("k", 1)
        cluster.stop("n1")
        secret = examine(cluster.data("n1")).saved.map.hash_secret
        files = filter(Path.is_file, cluster.data("n1").rglob("*"))
        assert {file.stat().st_mode & 0o77 for file in files if secret in file.read_bytes()} == {0}


def test_open_connections_follow_a_change(cluster: Cluster) -> None:
    with cluster.of("job", "job") as job:
        job.set("k", 1)
        assert job.get("k") == 1
        cluster.keygen("--client=job", "--write=other")
        cluster.reload()
        wait_until(lambda: is_denied(job.get, "k"), "the right is gone")
        cluster.keygen("--client=job", "--read=job")
        cluster.reload()
        wait_until(lambda: not is_denied(job.get, "k"), "the right is back")
        assert is_denied(job.delete, "k")


@pytest.mark.slow
def test_revocation_ends_a_channel(tmp_path: Path) -> None:
    with Cluster(tmp_path, 1) as cluster:
        with (
            cluster.of("ci", "ci") as ci,
            patch.object(transfer, "connect", Mock(side_effect=EOFError)) as asked,
            suppress(EOFError),
        ):
            ci.set("k", LARGE)
        with closing(connect(*asked.call_args.args[:2], Timeouts(WAIT_TIMEOUT_S))) as channel:
            shutil.rmtree(cluster.keys / "clients" / "ci")
            cluster.reload()
            wait_until(
                partial(is_cut, channel), "the channel is cut", timeout_s=PIECE_TIMEOUT_S / 2
            )


@pytest.mark.slow
def test_revocation_ends_an_idle_channel(tmp_path: Path) -> None:
    with Cluster(tmp_path, 1) as cluster, cluster.of("ci", "ci") as ci:
        ci.set("k", LARGE)
        channel, *_ = ci._store.access.channels._idle  # noqa: SLF001
        shutil.rmtree(cluster.keys / "clients" / "ci")
        cluster.reload()
        channel._socket.settimeout(REUSE_S)  # the node keeps it longer  # noqa: SLF001
        assert channel._socket.recv(1) == b""  # noqa: SLF001


def test_a_change_of_the_map_is_logged_with_its_credential(cluster: Cluster) -> None:
    cluster.order("tier", "restore", "n1/warm")
    cluster.wait_logged(event="map_change_requested", credential="(operator)")


@pytest.mark.slow
def test_the_http_port_names_namespaces_if_it_is_told_to(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path, 1)
    cluster.environment("n1")["TIERCLUSTER_HTTP_SHOWS_NAMES"] = "true"
    with cluster, cluster.of("ci", HIDDEN) as ci:
        assert is_denied(ci.get, "k")
        line = f'tiercluster_namespace_denied_total{{name="{HIDDEN}"}} 1'
        wait_until(lambda: line in cluster.page("metrics"), "the metric")
        assert json.loads(cluster.page("usage.json"))["namespaces"][0]["denied"] == 1
