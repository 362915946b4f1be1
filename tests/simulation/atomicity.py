"""The promises of transactions and scripts: whole, once, isolated, and nothing if they fail.

A *step* runs at one owner: a script, or the commands of a MULTI on one slot. Each step that writes
a *trio* stores its number in two keys, and appends it to a log. So every read of a trio names the
steps that it has seen. What a step does to a single key is also a `Call` for `promises` and
`misses`, which find stale reads and unexplained misses within it.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field

from tiercluster.node.redis.port import CALL_S

from . import internals
from .checkers import Checkers
from .loop import Loop
from .node_model import SimNode
from .plan import Tag
from .promises import INF, Call, Violation

WHOLE, ONCE = "a transaction is whole", "a transaction is applied once"
VOID, TAKEN = "what has failed has changed nothing", "a value is taken once"
WATCHED = "a watch sees every change"
LOOK_S = 0.1  # between two looks at all nodes' entries
TOUCH_S = 600  # the time to live that a step gives; no world lasts so long

Values = Mapping[bytes, bytes | None]  # by encoded key


@dataclass(slots=True, eq=False)
class Step:
    """``writes``: the new values; None deletes. ``is_void``: it has failed or was aborted, or is a
    script that is bound to fail. ``is_plain``: no transaction, but a GET or an MGET."""

    client: str
    kind: str
    tag: Tag
    number: int
    reads: tuple[bytes, ...] = ()
    writes: Values = field(default_factory=dict)
    touches: tuple[bytes, ...] = ()
    is_void: bool = False
    is_plain: bool = False
    began: float = INF
    ended: float = INF
    read: Values = field(default_factory=dict)
    seen_by: str = ""
    calls: list[Call] = field(default_factory=list)

    def __str__(self) -> str:
        read = [value and value[:12] for value in self.read.values()]
        return (
            f"{self.client} {self.kind} #{self.number} on {self.tag.name} read {read} "
            f"[{self.began:.4f}, {self.ended:.4f}]"
        )


class Atomicity:
    """Raises Violation. A value begins with the number of its step and a semicolon; a log is a row
    of such beginnings."""

    def __init__(self, loop: Loop, tags: tuple[Tag, ...], checkers: Checkers) -> None:
        self._loop, self._tags, self._checkers = loop, tags, checkers
        self._steps: dict[int, Step] = {}
        self._takers: dict[bytes, Step] = {}  # by the value that they have replaced or deleted
        self._changes = defaultdict[bytes, list[Step]](list)  # acknowledged, by key
        checkers.before_copies = self._look_at_keys
        self._look()

    # --- answers --------------------------------------------------------------------------------

    def began(self, step: Step) -> None:
        step.began, self._steps[step.number] = self._loop.now, step
        self._loop.note(step.client, f"{step.kind} #{step.number} on {step.tag.name}")
        step.calls = [] if step.is_void else _calls_of(step)
        if step.calls:
            self._checkers.call_began(_all(step, step.calls), CALL_S)

    def unknown(self, step: Step) -> None:
        for call in step.calls:
            call.deadline = self._loop.now + CALL_S  # it may have been passed on just now
        self._end(step, step.calls, "unknown")

    def aborted(self, step: Step) -> None:
        step.is_void = True
        if step.seen_by:
            self._judge_void(step)
        self._end(step, [call for call in step.calls if call.value], "ok")

    def done(self, step: Step, read: Values) -> None:
        """``read``: what it has found, before its own changes."""
        step.read, step.ended = read, self._loop.now
        for writer in self._judge_values(step.tag, read, str(step)):
            self._seen(writer, str(step))
        self._judge_absent(step)
        self._judge_takes(step)
        for call in step.calls:
            if call.kind == "get":
                call.read = read[call.key]
            else:
                call.has_stored, call.number = bool(call.value), bool(read.get(call.key))
            if call.has_stored or call.number:
                self._changes[call.key].append(step)
        self._end(step, step.calls, "ok")

    def _end(self, step: Step, calls: list[Call], outcome: str) -> None:
        step.ended = self._loop.now
        if calls:
            self._checkers.ended(_all(step, calls), outcome)

    def passed_watch(self, step: Step, key: bytes, since: float, seen: bytes | None) -> None:
        """A step is done, although this key was watched. ``since``: when WATCH was answered;
        ``seen``: what a GET found after that."""
        if seen is not None and seen != step.read[key]:
            raise Violation(WATCHED, f"{step}\n  but after WATCH {key!r} was {seen[:12]!r}")
        for other in self._changes[key]:
            if since < other.began and other.ended < step.began:
                raise Violation(WATCHED, f"{step}\n  watched {key!r} before  {other}")

    # --- what a client or a node has seen -------------------------------------------------------

    def _judge_values(self, tag: Tag, values: Values, who: str) -> list[Step]:
        """Returns the steps that have left these values."""
        writers, seen = {}, []
        for key, value in values.items():
            steps = self._writers(tag, key, value)
            seen += steps
            if len(set(steps)) < len(steps):
                self._judge_repeats(steps, who)
            if steps and key in tag.trio:
                writers[key] = steps[-1]
        if len(set(writers.values())) > 1:
            parts = "".join(f"\n  {key!r} of  {step}" for key, step in writers.items())
            raise Violation(WHOLE, f"{who}{parts}")
        return seen

    def _seen(self, step: Step, who: str) -> None:
        step.seen_by = who
        if step.is_void:
            self._judge_void(step)

    def _writers(self, tag: Tag, key: bytes, value: bytes | None) -> list[Step]:
        if value is None:
            return []
        numbers = value.split(b";")[: -1 if key == tag.log else 1]
        return [self._steps[int(number)] for number in numbers]

    def _judge_void(self, step: Step) -> None:
        if not (step.calls and self._may_run_again(step)):
            raise Violation(VOID, f"{step}\n  is seen by  {step.seen_by}")

    def _judge_repeats(self, log: list[Step], who: str) -> None:
        step = next(step for step in log if log.count(step) > 1)
        raise Violation(ONCE, f"{step}\n  is twice in the log of  {who}")

    def _may_run_again(self, step: Step) -> bool:
        """Without replicas, a step whose owner is lost with its keys is run by the next owner."""
        checkers = self._checkers
        checkers.excuses.look()
        is_unnamed = step.began <= checkers.promises.unnamed_until
        return is_unnamed and checkers.excuses.may_be_lost(step.tag.log, step.began)

    def _judge_absent(self, step: Step) -> None:
        """Once a part of a write is seen, acknowledged or not, each missing part is a miss."""
        tag, excuses = step.tag, self._checkers.excuses
        trio = {key: value for key, value in step.read.items() if key in tag.trio}
        writers = [self._writers(tag, key, value)[-1] for key, value in trio.items() if value]
        for key in [key for key, value in trio.items() if writers and value is None]:
            excuses.look()
            is_out_of_reach = step.is_plain and excuses.may_be_unreachable(key, step.began)
            if not (is_out_of_reach or excuses.may_be_lost(key, writers[0].began)):
                raise Violation(WHOLE, f"{step}\n  lacks {key!r} of  {writers[0]}")

    def _judge_takes(self, step: Step) -> None:
        """A token that two clients get, or an update that is lost."""
        for key, value in step.read.items():
            if value is None or key not in step.writes or key == step.tag.log:
                continue
            (writer,), first = self._writers(step.tag, key, value), self._takers.get(value, step)
            self._takers[value] = step
            if writer is step:
                raise Violation(ONCE, f"{step}\n  has read its own value")
            if first is not step and not self._may_run_again(writer):
                raise Violation(TAKEN, f"{step}\n  and  {first}")

    # --- the nodes' entries ---------------------------------------------------------------------

    def _look(self) -> None:
        for node in self._checkers.nodes:
            self._look_at(node, self._tags)
        self._loop.after(LOOK_S, self._look)

    def _look_at_keys(self, node: SimNode, keys: Iterable[bytes]) -> None:
        """Between two messages of a stream: the owner might die just now."""
        named = set(keys)
        self._look_at(node, [tag for tag in self._tags if not named.isdisjoint(tag.trio)])

    def _look_at(self, node: SimNode, tags: Iterable[Tag]) -> None:
        """What the node would answer if it became the owner. It may hold the first attempt of a
        step that is aborted later, and if its map is old, also afterwards."""
        for tag in tags if node.core is not None else ():
            kept = [key for key in tag.trio if not internals.is_torn(node, key)]
            found = {key: internals.visible(node, key) for key in kept}
            values = {key: entry.value for key, entry in found.items() if entry}
            who = f"the entries of {node.name}"
            for step in self._judge_values(tag, values, who):
                if step.is_void and self._checkers.copies.is_up_to_date(node):
                    self._seen(step, who)


def _calls_of(step: Step) -> list[Call]:
    """The reads come first: they are judged before the step's own changes count."""
    who, log = step.client, step.tag.log
    calls = [Call(who, "get", key, is_atomic=not step.is_plain) for key in step.reads]
    for key, value in step.writes.items():
        calls.append(Call(who, "set" if value else "delete", key, value or b""))
    calls += [Call(who, "touch", key, ttl=TOUCH_S) for key in step.touches]
    return [call for call in calls if call.key != log]


def _all(step: Step, calls: list[Call]) -> Call:
    return Call(step.client, f"#{step.number}", calls[0].key, parts=calls)
