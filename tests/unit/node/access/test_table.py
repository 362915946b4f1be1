"""Every kind of request and every Redis command, against no right, read and write."""

from __future__ import annotations

from collections import Counter
from unittest.mock import Mock

import pytest

from tests.unit.node.redis_world import RedisWorld
from tiercluster.cluster.protocol import messages as wire
from tiercluster.cluster.protocol.messages import KINDS, Kind, Request, Role, Status
from tiercluster.node.access.check import AccessCheck, Credential
from tiercluster.node.access.rights import Right, Rights
from tiercluster.node.redis.lua_compiler import sha1_of
from tiercluster.node.redis.port import RedisPort
from tiercluster.node.redis.table import TABLE
from tiercluster.store.parts import Part, value_id

NONE, READ, WRITE = Right
OWN, KEY = b"\2cik", b"\4teamk"
KEYS = OWN, KEY, OWN
OWN_PART, PART = (Part(value_id(key, bytes(16)), 0, 0, 1, key).pack() for key in (OWN, KEY))

# The least right to the namespace "team". An empty row: no application may send it.
REQUESTS: dict[str, dict[wire.Fields, Right]] = {
    "GET": {wire.Get(KEYS): READ},
    "PEEK": {wire.Peek(KEYS): READ},
    "WATCH_GET": {wire.WatchGet(KEYS, b""): READ, wire.WatchGet(KEYS, b"", True): READ},
    "STORE": {wire.Store(mode, KEYS, (0,) * 3, bytes(3), (None,)): WRITE for mode in wire.Mode},
    "DELETE": {wire.Delete(KEYS): WRITE},
    "INCR": {wire.Incr(KEY, 0, None, None): WRITE},
    "TOUCH": {wire.Touch(KEYS, None): WRITE},
    "SCAN": {wire.Scan(KEY, 0, 1): READ, wire.Scan(KEY, 0, 1, True): WRITE},
    "DELETE_PREFIX": {wire.DeletePrefix(KEY, 0): WRITE, wire.DeletePrefix(KEY, 1): WRITE},
    "FIND_PARTS": {wire.FindParts((OWN_PART, PART)): READ, wire.FindParts((PART,), 0, (9,)): WRITE},
    "MOVE_PART": {wire.MovePart(PART, 0, 1, 0): READ, wire.MovePart(PART, 0, 1, 0, True): WRITE},
    "RECLAIM": {wire.Reclaim(0): NONE},
    "HELLO": {wire.Hello(): NONE},
    "SUBSCRIBE": {wire.Subscribe(0): NONE},
    "STATUS": {wire.StatusQuery(): NONE},
    "EVENTS": {wire.EventsQuery(0): NONE},
    "NEAR_LEASE": {wire.NearLease(0): NONE},
    "USAGE": {wire.UsageQuery(): NONE},
}
for _name in (
    *("PROPOSE", "FAULT", "PROBE", "TOP_KEYS", "INSPECT", "RETIRE", "DROP_VALUES"),
    *("NOTE_READS", "ROWS_EVICTED", "OFFER_ROWS", "WANT_ROWS", "HAS_FETCHED", "HAD_CUSTODY"),
    *("TRANSACT", "TRANSACT_READ", "PEER_PING", "PEER_PACE", "PEER_CLUSTER", "REPLICATE"),
    *("REPLICA_GET", "REPLICA_KEYS", "REPLICA_VERSIONS", "BACKFILL"),
):
    REQUESTS[_name] = {}


def rights_to(name: str, right: Right, *own: str) -> Rights:
    return Rights((name,) * (right is READ), own + (name,) * (right is WRITE))


@pytest.mark.parametrize("kind", KINDS, ids=lambda kind: kind.name)
def test_a_request_passes_only_with_the_right_in_its_row(kind: Kind) -> None:
    for right in Right:
        sender = Credential("ci", Role.CLIENT, rights_to("te*", right, "ci"))
        assert kind in sender.checked
        for fields, needed in REQUESTS[kind.name].items():
            refusal = AccessCheck().refusal(sender, kind, fields)
            assert (refusal and refusal[0]) == (Status.DENIED if right < needed else None)
        if not REQUESTS[kind.name]:
            assert AccessCheck().refusal(sender, kind, wire.Fields())[0] is Status.FORBIDDEN


# --- the Redis port -------------------------------------------------------------------------------

SCRIPT = "return(redis.call('get',KEYS[1]))"
SHA = sha1_of(SCRIPT.encode()).decode()
# The least right to database 0.
COMMANDS = {
    NONE: """MULTI; EXEC; DISCARD; UNWATCH; SCRIPT FLUSH; AUTH x; HELLO; QUIT; RESET; PING; ECHO x;
        SELECT 1; CLIENT LIST; INFO; CONFIG GET *; TIME; CLUSTER INFO; READONLY; READWRITE;
        COMMAND""",
    READ: f"""GET key; MGET key a; STRLEN key; GETRANGE key 0 9; SUBSTR key 0 9; EXISTS key;
        TOUCH key; TYPE key; MEMORY USAGE key; TTL key; PTTL key; EXPIRETIME key; PEXPIRETIME key;
        SCAN 0; KEYS *; DBSIZE; WATCH key; EVAL_RO {SCRIPT} 1 key; EVALSHA_RO {SHA} 1 key""",
    WRITE: f"""SET key 1; MSET key 1 a 1; SETNX key 1; SETEX key 9 1; PSETEX key 9 1; GETSET key 1;
        GETEX key EX 9; GETDEL key; APPEND key 1; SETRANGE key 0 1; INCR key; DECR key;
        INCRBY key 1; DECRBY key 1; INCRBYFLOAT key 1; DEL key; UNLINK key; RENAME key {{key}}2;
        EXPIRE key 9; PEXPIRE key 9; EXPIREAT key 9; PEXPIREAT key 9; PERSIST key; FLUSHDB;
        FLUSHALL; EVAL {SCRIPT} 1 key; EVALSHA {SHA} 1 key""",
}
ROWS = {one.split()[0]: (one, right) for right, its in COMMANDS.items() for one in its.split(";")}


class Port(RedisWorld):
    """With the port's own executor, which checks the rights."""

    def __init__(self) -> None:
        super().__init__()
        session = Mock(client=bytes(8), **{"pop_finished.return_value": ()})
        self.port = RedisPort(self.server, self._serve, session, lambda: 1.0, Counter())

    def _serve(self, identity: bytes, request: Request, now: float) -> None:
        reply = self.core.ask(request.rid, request.fields, request.body, kind=request.kind)
        self.port.reply_received(reply)

    def continue_deferred(self) -> None:
        while self.port.turn(1.0, False):
            pass

    def connect(self, right: Right) -> None:
        self.server.credential = Credential("(redis)", Role.NODE, rights_to("", right, "redis-*"))
        self.queue = self.port.connect("client:1", lambda: None)
        self.port.time_slice.renew()

    def refill(self) -> None:
        self.connect(WRITE)
        assert [self.play("SET key 271828"), self.play(f"SCRIPT LOAD {SCRIPT}")] == ["OK", SHA]

    def is_intact(self) -> bool:
        self.connect(READ)
        return [self.play("GET key"), self.play("TTL key")] == ["271828", -1]


@pytest.fixture(scope="module")
def port() -> Port:
    return Port()


@pytest.mark.parametrize("name", [name.decode() for name in TABLE])
def test_a_redis_command_passes_only_with_the_right_in_its_row(port: Port, name: str) -> None:
    command, needed = ROWS[name]
    may_be_queued = "at_once" not in TABLE[name.encode()].flags
    for right in Right:
        for run in (port.play, port.batch) if may_be_queued else (port.play,):
            port.refill()
            port.connect(right)
            answer = repr(run(command))
            assert ("NOPERM" in answer) == (right < needed), (right, answer)
            assert right or not ("271828" in answer or "db0" in answer)
            assert right is WRITE or port.is_intact()


@pytest.mark.parametrize("call", ["'flushall'", "'del','key'", "'get','key'", "'keys','*'"])
def test_neither_a_script_nor_a_batch_leaves_its_databases(port: Port, call: str) -> None:
    port.refill()
    port.connect(NONE)
    port.play("SELECT 1")
    answer = repr(port.play(f"EVAL redis.pcall('select',0);return(redis.call({call})) 1 key"))
    assert "271828" not in answer
    assert answer != "['key']"
    assert "NOPERM" in repr(port.batch("SET key 1", "SELECT 0", "GETDEL key"))
    assert port.is_intact()


def test_a_denied_flushall_deletes_nothing(port: Port) -> None:
    port.refill()
    port.server.credential = Credential("(redis)", Role.NODE, Rights(write=("",)))
    assert "NOPERM" in repr(port.play("FLUSHALL"))
    assert port.is_intact()
