"""Redis clients that use MULTI, WATCH and scripts on the plan's tags, at the port of any node.

Each visit is a connection of its own. It yields pipelines of commands, or how long to wait, and is
sent the answers. `atomicity` judges them.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Generator, Sequence
from hashlib import sha1
from itertools import count, islice
from math import inf
from random import Random
from typing import Any

from tiercluster.values.keys import DATABASES

from . import internals
from .atomicity import TOUCH_S, Atomicity, Step
from .checkers import Checkers
from .loop import Loop
from .network import Network
from .node_model import SimNode
from .plan import Plan, Tag
from .redis_seat import HUNG_UP, RedisSeat

EVERY_S = 0.025  # between two visits, on average
SETTLED_S = 4.0  # until no slot is so new that the outcome of a retry is unknown
MAX_VISITS = 40  # at a time: a node that is cut off gets new ones while the others wait
BUSY_TAGS = 2  # get half of all visits; the keys of the others have time to sink to the disk
# Bytes, with their weights. Only a disk takes the largest, and a replica remembers no answer with
# more than one of the smaller ones.
SIZES = ((10, 55), (300, 20), (900, 10), (2500, 15))
VISITS = (
    ("multi", 16),
    ("script", 14),
    ("two_slots", 4),
    ("wipe", 2),
    ("audit", 14),
    ("mget", 12),
    ("fail", 8),
    ("watch", 14),
    ("offer", 10),
)
OUTCOMES = ("MULTI", "EVAL", "a failed script", "WATCH passed", "WATCH aborted", "a token taken")
_MISUSES = ("script", "CROSSSLOT", "EXECABORT", "unknown command", "wrong number", "syntax")

READ = b"return redis.call('MGET', unpack(KEYS))"
TAKE = b"local old = redis.call('GET', KEYS[1]) redis.call('DEL', KEYS[1]) return {old}"
_WRITES = b"""
local old = redis.call('MGET', KEYS[1], KEYS[2], KEYS[3])
redis.call('SET', KEYS[1], ARGV[1])
redis.call('SET', KEYS[2], ARGV[2])
redis.call('APPEND', KEYS[3], ARGV[3])
"""
WRITE = _WRITES + b"return old"
FAILURES = (  # with their weights
    (_WRITES + b"error('no')", 10),
    (_WRITES + b"redis.call('INCR', KEYS[1])", 10),
    (_WRITES + b"redis.call('DEL', KEYS[2]) redis.call('GET', 'undeclared')", 10),
    (_WRITES + b"while true do redis.call('GET', KEYS[2]) end", 1),
)

Command = list[bytes]
Visit = Generator[list[Command] | float, Any, Any]


class Transactors:
    """Visits until `stop`."""

    def __init__(
        self, loop: Loop, plan: Plan, nodes: list[SimNode], network: Network, checkers: Checkers
    ) -> None:
        self._network, self._may_kill_at = network, loop.now + SETTLED_S
        self._loop, self._nodes, self._tags = loop, nodes, plan.tags
        self._reached = checkers.reached
        self._judge = Atomicity(loop, plan.tags, checkers)
        self._random = Random(f"transactors {plan.seed}")
        self._visits = [(name, 1) for name in plan.only_calls] or VISITS
        self._numbers = count(1)
        self._visitors = Counter[Tag]()
        self._is_on = True
        self._next()

    def stop(self) -> None:
        self._is_on = False

    def audit_all(self) -> None:
        for tag in self._tags:
            self._start("audit", tag)
            self._start("take", tag)
        self._loop.run(self._loop.now + 0.5)

    def _next(self) -> None:
        if self._is_on:
            tags = self._tags[:BUSY_TAGS] if self._random.random() < 0.5 else self._tags
            tag = self._random.choice(tags)
            # Writers that queue up during a failover would overwrite whatever it has left.
            is_left_alone = self._visitors[tag] and tag not in self._tags[:BUSY_TAGS]
            self._start("audit" if is_left_alone else self._pick(self._visits), tag)
            self._loop.after(self._random.expovariate(1 / EVERY_S), self._next)

    def _start(self, name: str, tag: Tag) -> None:
        node = self._random.choice(self._nodes)
        seat = node.shard.redis if node.is_up else None
        if seat is not None and seat.connections < MAX_VISITS:
            visit = getattr(self, f"_{name}")(f"{node.name}r", tag)
            _Visitor(self._loop, seat, self._counted(visit, tag)).go_on(None)

    def _counted(self, visit: Visit, tag: Tag) -> Visit:
        self._visitors[tag] += 1
        yield from visit
        self._visitors[tag] -= 1

    def _pick(self, weighted: Any) -> Any:
        return self._random.choices(*zip(*weighted, strict=True))[0]

    # --- steps ----------------------------------------------------------------------------------

    def _step(self, who: str, kind: str, tag: Tag, **more: Any) -> Step:
        return Step(who, kind, tag, next(self._numbers), **more)

    def _writing(self, who: str, kind: str, tag: Tag, **more: Any) -> Step:
        step = self._step(who, kind, tag, **{"reads": tag.trio} | more)
        step.writes = {key: self._value(step, key) for key in (tag.first, tag.second)}
        step.writes[tag.log] = b"%d;" % step.number
        return step

    def _value(self, step: Step, key: bytes) -> bytes:
        return b"%d;%s;" % (step.number, key) + self._random.randbytes(self._pick(SIZES))

    def _exec(self, steps: Sequence[Step], after: Sequence[Command] = ()) -> Visit:
        """One MULTI, with commands ``after`` those of the steps. Returns whether all were done."""
        parts = [_commands_of(step) for step in steps]
        for step in steps:
            self._judge.began(step)
        *_, answers = yield [
            [b"MULTI"],
            *[one for part in parts for one in part],
            *after,
            [b"EXEC"],
        ]
        if answers is None:
            self._reached.add("WATCH aborted")
            self._judge.aborted(*steps)
            return False
        is_whole = isinstance(answers, list)
        rest = iter(answers if is_whole else [answers] * sum(map(len, parts)))
        are_done = []
        for step, part in zip(steps, parts, strict=True):
            its = [*islice(rest, len(part))]
            read = [one for command, one in zip(part, its, strict=True) if command[0] == b"GET"]
            failure = next((one for one in its if isinstance(one, Exception)), None)
            are_done.append(self._end(step, failure or read, "MULTI"))
        return all(are_done)

    def _call(self, step: Step, commands: list[Command], reached: str) -> Visit:
        """The last of these commands is the step, and answers with what it has read."""
        self._judge.began(step)
        *_, answer = yield commands
        self._end(step, answer, reached)

    def _end(self, step: Step, answer: Any, reached: str) -> bool:
        if isinstance(answer, Exception):
            assert not any(text in str(answer) for text in _MISUSES), f"{step}: {answer}"
            self._loop.note(step.client, f"#{step.number}: {answer}")
            self._judge.unknown(step)
            return False
        self._reached.add(reached)
        self._judge.done(step, dict(zip(step.reads, answer, strict=True)))
        return True

    def _eval(self, step: Step, source: bytes) -> Visit:
        commands = [_select(step.reads[0]), _eval_of(step, source)]
        if self._random.random() < 0.1:
            commands[1][:2] = b"EVALSHA", sha1(source).hexdigest().encode()
            commands.insert(0, [b"SCRIPT", b"LOAD", source])
        return self._call(step, commands, "EVAL")

    # --- trios ----------------------------------------------------------------------------------

    def _multi(self, who: str, tag: Tag) -> Visit:
        """Some read nothing, and some also take the token, which is in another database."""
        step = self._writing(who, "MULTI", tag)
        if (chance := self._random.random()) < 0.3:
            step.reads = ()
        elif chance < 0.5:
            step.reads, step.writes = (*tag.trio, tag.token), {**step.writes, tag.token: None}
        return self._exec([step])

    def _script(self, who: str, tag: Tag) -> Visit:
        return self._eval(self._writing(who, "EVAL", tag), WRITE)

    def _two_slots(self, who: str, tag: Tag) -> Visit:
        other = self._random.choice([other for other in self._tags if other is not tag])
        return self._exec([self._writing(who, "MULTI of two", one) for one in (tag, other)])

    def _wipe(self, who: str, tag: Tag) -> Visit:
        writes = dict.fromkeys(tag.trio)
        return self._exec([self._step(who, "wipe", tag, reads=tag.trio, writes=writes)])

    def _audit(self, who: str, tag: Tag) -> Visit:
        step = self._step(who, "audit", tag, reads=tag.trio)
        return self._exec([step]) if self._random.random() < 0.6 else self._eval(step, READ)

    def _mget(self, who: str, tag: Tag) -> Visit:
        step = self._step(who, "MGET", tag, reads=tag.trio, is_plain=True)
        return self._call(step, [_select(tag.log), [b"MGET", *map(_name, tag.trio)]], "MGET")

    def _fail(self, who: str, tag: Tag) -> Visit:
        """A script that writes and then fails: alone, or in a MULTI whose other commands stay."""
        void, source = self._writing(who, "failing EVAL", tag, is_void=True), self._pick(FAILURES)
        commands = [_select(tag.log), _eval_of(void, source)]
        self._judge.began(void)
        if b"while" not in source and self._random.random() < 0.5:
            yield from self._exec([self._writing(who, "MULTI", tag)], commands)
            return
        *_, answer = yield commands
        assert isinstance(answer, Exception), f"{void}: {answer}"
        if "script" in str(answer):
            self._reached.add("a failed script")

    # --- tokens ---------------------------------------------------------------------------------

    def _offer(self, who: str, tag: Tag) -> Visit:
        """Several clients ask for a new token at once; now and then it stays for a while."""
        yield from self._issue(who, tag)
        for _ in range(self._random.choice((0, 2, 3))):
            self._loop.after(self._random.uniform(0.0, 0.001), self._start, "take", tag)

    def _issue(self, who: str, tag: Tag) -> Visit:
        step = self._step(who, "issue", tag)
        step.writes = {tag.token: self._value(step, tag.token)}
        return self._exec([step])

    def _take(self, who: str, tag: Tag) -> Visit:
        step = self._step(who, "take", tag, reads=(tag.token,), writes={tag.token: None})
        yield from self._exec([step]) if self._random.random() < 0.6 else self._eval(step, TAKE)
        if step.read.get(tag.token):
            self._reached.add("a token taken")

    def _prolong(self, who: str, tag: Tag) -> Visit:
        return self._exec(
            [self._step(who, "prolong", tag, reads=(tag.token,), touches=(tag.token,))]
        )

    def _flicker(self, who: str, tag: Tag) -> Visit:
        """A token that was absent is absent again."""
        yield from self._issue(who, tag)
        yield from self._take(who, tag)

    # --- WATCH ----------------------------------------------------------------------------------

    def _watch(self, who: str, tag: Tag) -> Visit:
        """The token has the name of the trio's first key, in another database."""
        key = self._random.choice((tag.first, tag.token, tag.token))
        _, answer = yield [_select(key), [b"WATCH", _name(key)]]
        since = self._loop.now
        (seen,) = yield [[b"GET", _name(key)]]
        if isinstance(answer, Exception) or isinstance(seen, Exception):
            return
        if self._random.random() < 0.5:
            self._start(self._random.choice(("flicker", "prolong", "issue", "script")), tag)
        yield self._random.choice((0.0, 0.02, 0.02, 0.02, 1.5))  # the last outlasts a failover
        step = self._writing(who, "watched MULTI", tag, reads=(*tag.trio, tag.token))
        if (yield from self._exec([step])):
            self._reached.add("WATCH passed")
            self._judge.passed_watch(step, key, since, seen)

    def _fatal_watch(self, who: str, tag: Tag) -> Visit:
        """The owner dies after a watched EXEC. That came through another port, which retries."""
        if self._may_kill() and who != f"{self._holders(tag)[0]}r":
            self._may_kill_at = inf
            yield [_select(tag.first), [b"WATCH", _name(tag.first)]]
            yield from self._fatal_exec(self._writing(who, "watched MULTI", tag))

    def _fatal_write(self, who: str, tag: Tag) -> Visit:
        """The owner dies after the second of two writes. Its port dies too, so nobody retries, and
        it is left to a backfill to bring the first write back."""
        if self._may_kill() and who == f"{self._holders(tag)[0]}r":
            self._may_kill_at = inf
            yield from self._exec([self._writing(who, "MULTI", tag)])
            yield 0.5  # else the next owner would send that one again, in one piece
            yield from self._fatal_exec(self._writing(who, "MULTI", tag))

    def _fatal_exec(self, step: Step) -> Visit:
        """Once in a world without other faults: the changes reach all replicas but the next owner,
        and then the owner dies."""
        owner, heir, *_ = self._holders(step.tag)
        self._network.cut(owner, heir)
        self._loop.after(0.05, next(node for node in self._nodes if node.name == owner).crash)
        yield from self._exec([step])

    def _may_kill(self) -> bool:
        return self._loop.now >= self._may_kill_at

    def _holders(self, tag: Tag) -> Sequence[str]:
        return internals.holders_of(self._nodes[0], tag.first)


class _Visitor:
    """Takes one visit through its connection."""

    def __init__(self, loop: Loop, seat: RedisSeat, visit: Visit) -> None:
        self._loop, self._seat, self._visit = loop, seat, visit
        self._connection = seat.connect()

    def go_on(self, answers: list[Any] | None) -> None:
        try:
            asked = self._visit.send(answers)
        except StopIteration:
            self._seat.close(self._connection)
            return
        if isinstance(asked, float):
            self._loop.after(asked, self.go_on, None)
        elif self._connection.is_open:
            self._send(asked)
        else:
            self._loop.after(0.0, self.go_on, [HUNG_UP] * len(asked))

    def _send(self, commands: list[Command]) -> None:
        answers: list[Any] = []

        def answered(answer: Any) -> None:
            answers.append(answer)
            if len(answers) == len(commands):
                self._loop.after(0.0, self.go_on, answers)

        self._seat.send([(command, answered) for command in commands], self._connection)


def _commands_of(step: Step) -> list[Command]:
    named = [(key, b"GET", []) for key in step.reads]
    for key, value in step.writes.items():
        verb = b"APPEND" if key == step.tag.log else b"SET"
        named.append((key, verb, [value]) if value else (key, b"DEL", []))
    named += [(key, b"EXPIRE", [b"%d" % TOUCH_S]) for key in step.touches]
    commands, selected = [], None
    for key, verb, arguments in named:
        if selected != (selected := _select(key)):
            commands.append(selected)
        commands.append([verb, _name(key), *arguments])
    return commands


def _eval_of(step: Step, source: bytes) -> Command:
    values = filter(None, step.writes.values())
    return [b"EVAL", source, b"%d" % len(step.reads), *map(_name, step.reads), *values]


def _select(key: bytes) -> Command:
    return [b"SELECT", b"%d" % DATABASES.index(key.removesuffix(_name(key)))]


def _name(key: bytes) -> bytes:
    return key[key.index(b"{") :]
