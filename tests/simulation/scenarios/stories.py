"""Runs the stories in ``docs/internals/stories`` on a simulated cluster.

A story is a page whose ``console`` blocks have commands, each with the output that it must give.
The page README.md there explains the commands. After an intended change of the protocol, run

    ./dev python -m tests.simulation.scenarios.stories [PAGE ...]

to replace the output in the pages, and read the diff. The idea is that of etcd's ``testdata``.
"""

from __future__ import annotations

import math
import re
import sys
from collections import defaultdict
from collections.abc import Iterator
from contextlib import ExitStack
from itertools import product
from pathlib import Path
from unittest.mock import patch

from tests import ROOT
from tests.simulation.checkers import internals
from tests.simulation.models.node_model import SimNode
from tests.simulation.models.timing_model import Limp
from tests.simulation.planted.bugs import planted
from tests.simulation.worlds.limping import keep_busy
from tiercluster.cluster.protocol.messages import OpKind, ReplicaGet, Replicate, Request
from tiercluster.cluster.protocol.routing import slot_of
from tiercluster.errors import TierclusterError
from tiercluster.node.common.tier_index import HOT
from tiercluster.node.peers.replication.stream import keeps_in
from tiercluster.node.store.tiers.entry import UNCHECKED
from tiercluster.node.store.tiers.injected_faults import FaultPlan
from tiercluster.tiermap import TIERS, Command, MapState, Member, Tier, TierMap

from .staged_absences import operators_of
from .staged_cluster import LARGE, SMALL, USUAL_SEED, Cluster

FOLDER = ROOT / "docs/internals/stories"
PAGES = sorted(FOLDER.glob("[0-9]*.md"))
QUIET_S = 2.0  # without a change of the map; then the cluster counts as settled
LONGEST_S = 40.0  # for any wait
STEP_S = 0.002
LOADED_S = 8.0  # longer than it takes to declare a disk hung
QUEUE_S = 0.6
LIMPING_SPEED = 0.04
MAX_FILLERS = 1000  # many times what the hot tiers hold
# No messages are held up, and no node skips a map. Only the story's own faults happen.
CALM = {"spikes": 0.0, "lags": 0.0, "snapshots": 0.0, "clients": 2, "absence": "staged"}

_COMMAND = re.compile(r"^\$ (.*)\n(?:(?!\$ |```).*\n)*", re.MULTILINE)
_EVENT = re.compile(r"^(map:|n\d+ (sends|asks|lets)) .*\n", re.MULTILINE)


def retold(page: str) -> str:
    """Run the commands of a story, and return the page with the output that they give."""
    with ExitStack() as stack:
        story = Story(stack)
        return _COMMAND.sub(lambda found: story.tell(found[1]), page)


def results_in(page: str) -> list[str]:
    """Return the commands of a page, each with its output.

    Changes of the map and copying are left out, because their order depends on the seed.
    """
    return [_EVENT.sub("", command[0]) for command in _COMMAND.finditer(page)]


def results_of(page: str, seed: int, bug: str | None = None) -> list[str]:
    """Run the commands of a story with this seed, and return their output as `results_in` does.

    A ``bug`` from `BUGS` is planted once the cluster has started. So it can only be caught by what
    the story does, and not by an accident of the start.
    """
    start, *commands = _COMMAND.findall(page)
    with ExitStack() as stack:
        story = Story(stack, seed)
        outputs = [story.tell(start)]
        if bug is not None:
            stack.enter_context(planted(bug))
        outputs += [story.tell(command) for command in commands]
    return results_in("".join(outputs))


class Story:
    """Carries out the commands of one story, and collects what the cluster does meanwhile."""

    def __init__(self, stack: ExitStack, seed: int = USUAL_SEED) -> None:
        self._stack = stack
        self._seed = seed
        self._keys: dict[str, str] = {}  # by its name in the story, a key with the wanted holders
        # Whether an owner gives up a dead replica just before the grantors do is a mere race. So
        # only a story that cuts a link is told which replicas are out of sync.
        self._tells_of_sync = False
        self._withheld: dict[
            str, str
        ] = {}  # by a future change of the map, the node that misses it
        self._lines: list[str] = []  # the output of the current command
        self._copied = defaultdict[str, set[str]](set)  # by what was done, the names of the keys

    def tell(self, command: str) -> str:
        """Run a command, and return it with its output.

        Changes of the map come in their order. Copying follows, summed up and sorted.
        """
        self._lines = []
        self._copied.clear()
        self._run(command.partition("#")[0].split())
        copied = [f"{what} {' '.join(sorted(keys))}" for what, keys in sorted(self._copied.items())]
        return "\n".join([f"$ {command}", *self._lines, *copied, ""])

    def _run(self, words: list[str]) -> None:
        match words:
            case ["cluster", *options]:
                self._begin({name: int(value) for name, value in map(_name_and_value, options)})
            case ["put", count, "large", "values"]:
                self._cluster.store("large", int(count), LARGE)
            case ["get", "the", "large", "values"]:
                self._lines.append(f"{len(self._cluster.wrong())} are missing or wrong")
            case ["put", "volatile", change, "on", *holders]:
                name, value = _name_and_value(change)
                self._choose_key(name, tuple(holders))
                self._put(name, value, persist=False)
            case ["put", "volatile", change, "for", seconds, "s"]:
                name, value = _name_and_value(change)
                self._put(name, value, persist=False, ttl_s=float(seconds))
            case ["put", change, "on", *holders]:
                self._choose_key(_name_and_value(change)[0], tuple(holders))
                self._put(*_name_and_value(change))
            case ["put", change]:
                self._put(*_name_and_value(change))
            case ["increment", name, "on", *holders]:
                self._choose_key(name, tuple(holders))
                self._increment(name)
            case ["increment", name]:
                self._increment(name)
            case ["delete", name]:
                self._report_error(
                    self._cluster.call(self._cluster.api.delete(self._keys[name], None))
                )
            case ["get", *names, "from", "the", "minority"]:
                self._get(names, client=1)
            case ["get", *names]:
                self._get(names, client=0)
            case ["cool"]:
                self._cool()
            case ["demote"]:
                self._demote()
            case ["who", "serves", name]:
                self._tell_who_serves(name)
            case ["show"]:
                self._show()
            case ["settle"]:
                self._settle()
            case ["wait", "until", *line]:
                self._wait_until(" ".join(line))
            case ["wait", seconds, "s"]:
                self._cluster.wait(float(seconds))
            case ["cut", first, "from", second]:
                self._tells_of_sync = True
                self._cut([first], [second])
            case ["lose", "the", "next", "answer"]:
                self._cluster.checkers.at_next_write("taken", self._reset_client_connections)
            case ["withhold", "from", name, "that", *change]:
                self._withheld[" ".join(change)] = name
            case ["inform", name]:
                self._cluster.consensus.hold_up(name, for_s=0.0)
            case ["reconnect"]:
                self._cluster.network.heal_all()
            case [action, *targets] if targets:
                for target in targets:
                    self._act(action, target)
            case _:
                raise ValueError(f"unknown command: {words}")

    def _act(self, action: str, target: str) -> None:
        """Do something to a node, such as ``n2``, or to its disk, such as ``n2/cold``."""
        name, _, tier = target.partition("/")
        node = self._node(name)
        match action, tier:
            case (("start" | "stop" | "crash" | "thaw"), ""):
                getattr(node, action)()
            case "freeze", "":
                node.pause()
            case "isolate", "":
                writer, reader = self._cluster.clients
                others = [other for other in self._cluster.plan.names if other != name]
                self._cut([name, reader.name], [*others, writer.name])
            case "fail", "cold":
                node.disk.plan = FaultPlan("eio")
            case "hang", "cold":
                node.disk.plan = FaultPlan("hang")
            case "load", "cold":
                loop = self._cluster.loop
                keep_busy(loop, node, QUEUE_S, until=loop.now + LOADED_S)
            case "slow", "cold":
                node.disk.limp = Limp(LIMPING_SPEED)
            case "heal", "cold":
                node.disk.heal()
            case "drain", _:
                self._operators.drain(name, (Tier(tier),) if tier else TIERS)
            case "restore", _:
                self._operators.restore(name)
            case _:
                raise ValueError(f"unknown command: {action} {target}")

    # --- the cluster ------------------------------------------------------------------------------

    def _begin(self, options: dict[str, int]) -> None:
        """Start a cluster, and from then on watch its map and the messages between its nodes."""
        nodes = options.pop("nodes")
        voters = options.pop("voters", 0)
        cluster = Cluster(self._stack, nodes, voters, self._seed, **CALM | options)
        self._cluster = cluster
        self._operators = operators_of(cluster)
        cluster.wait(1.0)
        self._state = cluster.consensus.state
        checkers = cluster.checkers
        committed = cluster.consensus._committed
        peer_asked = checkers.peer_asked

        def watch_map(command: Command, state: MapState) -> None:
            committed(command, state)
            self._note_map(command, state)

        def watch_peers(node: SimNode, peer: str, request: Request) -> None:
            peer_asked(node, peer, request)
            self._note_request(node, peer, request)

        self._stack.enter_context(patch.object(cluster.consensus, "_committed", watch_map))
        self._stack.enter_context(patch.object(checkers, "peer_asked", watch_peers))

    def _node(self, name: str) -> SimNode:
        return next(node for node in self._cluster.nodes if node.name == name)

    def _cut(self, inside: list[str], outside: list[str]) -> None:
        for first, second in product(inside, outside):
            self._cluster.network.cut(first, second)
            self._cluster.network.cut(second, first)

    def _reset_client_connections(self, name: str) -> None:
        """Break the client's connections to a node, as soon as the node's current step is over."""
        client = self._cluster.clients[0]
        for connection in self._cluster.network.connections:
            wire = connection.wire
            if connection.host is client and wire is not None and wire.server.name == name:
                self._cluster.loop.after(0.0, connection.lose)
        self._lines.append(f"the client loses its connection to {name}")

    def _tell_who_serves(self, name: str) -> None:
        servers = self._cluster.checkers.servers_of(self._encoded(name))
        self._lines.append(" and ".join(servers) or "nobody")

    def _settle(self) -> None:
        until = self._cluster.loop.now + LONGEST_S
        version = -1
        while version != self._cluster.consensus.state.map.version:
            assert self._cluster.loop.now < until, f"the map keeps changing: {self._lines}"
            version = self._cluster.consensus.state.map.version
            self._cluster.wait(QUIET_S)

    def _wait_until(self, text: str) -> None:
        until = self._cluster.loop.now + LONGEST_S
        while not any(text in line for line in self._lines):
            assert self._cluster.loop.now < until, f"no {text!r} in {self._lines}"
            self._cluster.wait(STEP_S)

    # --- values -----------------------------------------------------------------------------------

    def _choose_key(self, name: str, holders: tuple[str, ...]) -> None:
        keys = (f"{name}{number}" for number in range(10_000))
        self._keys[name] = next(key for key in keys if self._cluster.holders_of(key) == holders)
        self._cluster.checkers.watch(self._encoded(name))

    def _encoded(self, name: str) -> bytes:
        return self._cluster.api.space.encode_key(self._keys[name])

    def _put(
        self, name: str, value: str, *, persist: bool = True, ttl_s: float | None = None
    ) -> None:
        padded = f"<{value}>".encode().ljust(SMALL)
        put = self._cluster.api.set(self._keys[name], padded, ttl_s, persist=persist)
        self._report_error(self._cluster.call(put))

    def _increment(self, name: str) -> None:
        increment = self._cluster.api.incr(self._keys[name], delta=1, initial=0, ttl=None)
        result = self._cluster.call(increment)
        if isinstance(result, TierclusterError):
            self._report_error(result)
        else:
            self._lines.append(f"{name} = {result}")

    def _report_error(self, result: object) -> None:
        if isinstance(result, TierclusterError):
            self._lines.append(f"the call fails: {type(result).__name__}")

    def _get(self, names: list[str], client: int) -> None:
        cluster = self._cluster
        for name in names:
            found = cluster.call(cluster.api.get(self._keys[name], None), cluster.clients[client])
            if isinstance(found, TierclusterError):
                self._report_error(found)
            else:
                self._lines.append(f"{name} = {_label(found)}" if found else f"{name} is missing")

    def _cool(self) -> None:
        """Wait until the disks have all values, and drop their copies in memory."""
        self._cluster.wait(1.0)
        running = [node for node in self._cluster.nodes if node.core]
        for node, key in product(running, map(self._encoded, self._keys)):
            node.core.engine.store.hot_index.remove(key, slot_of(key))

    def _demote(self) -> None:
        """Write other values, until they have pushed the story's values out of every hot tier."""
        for number in range(MAX_FILLERS):
            places = product(self._cluster.nodes, map(self._encoded, self._keys))
            copies = [internals.visible(node, key) for node, key in places]
            if not any(copy is not None and copy.tier_index == HOT for copy in copies):
                return
            self._cluster.store(f"filler{number}-", count=1, size=SMALL, persist=False)
        raise AssertionError("the values stay in the hot tier")

    def _show(self) -> None:
        """Print a table of the copy that each running node has of each key."""
        nodes = [node for node in self._cluster.nodes if node.is_up]
        table = [["", *(node.name for node in nodes), "holders"]]
        for name, key in self._keys.items():
            copies = [_copy_on(node, self._encoded(name)) for node in nodes]
            table.append([name, *copies, " ".join(self._cluster.holders_of(key))])
        for name, *cells in table:
            self._lines.append(f"{name:<4}{''.join(f'{cell:<10}' for cell in cells)}".rstrip())

    # --- what the cluster does --------------------------------------------------------------------

    def _note_map(self, command: Command, state: MapState) -> None:
        before = self._state
        self._state = state
        changes = list(_changes(before.map, state.map))
        if self._tells_of_sync:
            changes += _changes_of_sync(before.map, state.map)
        for change in changes:
            if change in self._withheld:
                self._cluster.consensus.hold_up(self._withheld.pop(change), for_s=math.inf)
        if changes:
            self._lines.append(f"map: {type(command).__name__}: {', '.join(changes)}")

    def _note_request(self, node: SimNode, peer: str, request: Request) -> None:
        for name in self._keys:
            key = self._encoded(name)
            match request.fields:
                case ReplicaGet(keys=keys) if key in keys and not request.fields.heads:
                    self._copied[f"{node.name} asks {peer} for"].add(name)
                case Replicate(kinds=kinds, keys=keys) if (OpKind.COPY, key) in zip(
                    kinds, keys, strict=True
                ):
                    self._copied[f"{node.name} sends {peer} a copy of"].add(name)
                case Replicate(kept=kept) if kept and (found := internals.visible(node, key)):
                    keeps = (
                        keep for keep in keeps_in(request.fields, 0) if keep.slot == slot_of(key)
                    )
                    if any(found.version in keep.expiries for keep in keeps):
                        self._copied[f"{node.name} lets {peer} keep"].add(name)


def _name_and_value(word: str) -> tuple[str, str]:
    name, _, value = word.partition("=")
    return name, value


def _label(value: bytes) -> str:
    """Return what the story has put into a value, which may still be encoded."""
    return value[value.index(b"<") + 1 : value.index(b">")].decode()


def _copy_on(node: SimNode, key: bytes) -> str:
    if found := internals.visible(node, key):
        return _label(found.value)
    row = node.core.engine.store.ledger_index.find(key, slot_of(key))
    if row is None:
        return "-"
    return "hidden" if row[1] == UNCHECKED else "out"


def _changes(old: TierMap, new: TierMap) -> Iterator[str]:
    """Describe how two maps differ, in what the stories are about."""
    if old.is_stopped != new.is_stopped:
        yield "the cluster is stopped" if new.is_stopped else "the cluster runs"
    for member in new.members:
        if was := old.member(member.id):
            yield from _changes_of(was, member)
        else:
            yield f"{member.id} is {member.lifecycle}"


def _changes_of(old: Member, new: Member) -> Iterator[str]:
    if old.lifecycle is not new.lifecycle:
        yield f"{new.id} is {new.lifecycle}"
    for was, tier in zip(old.tiers, new.tiers, strict=True):
        if was.state is not tier.state:
            reason = " for being slow" if tier.is_slow else ""
            yield f"{new.id}/{tier.tier} is {tier.state}{reason}"
    if old.disk_counts_as_copy != new.disk_counts_as_copy:
        yield (
            f"{new.id} has its disk included"
            if new.disk_counts_as_copy
            else f"{new.id} has its disk excluded"
        )
    if old.ledger_invalid_until != new.ledger_invalid_until:
        yield f"the ledger of {new.id} is invalid"
    if bool(old.guest_slots) != bool(new.guest_slots):
        yield f"{new.id} is a guest" if new.guest_slots else f"{new.id} is no guest any more"


def _changes_of_sync(old: TierMap, new: TierMap) -> Iterator[str]:
    for was, member in zip(old.members, new.members, strict=True):
        for owner in sorted(set(member.out_of_sync).difference(was.out_of_sync)):
            yield f"{member.id} is out of sync with {owner}"
        for owner in sorted(set(member.catching_up).difference(was.catching_up)):
            yield f"{member.id} is catching up with {owner}"
        if was.catching_up and not member.catching_up:
            yield f"{member.id} has caught up"


if __name__ == "__main__":
    for path in map(Path, sys.argv[1:] or PAGES):
        path.write_text(retold(path.read_text()))
