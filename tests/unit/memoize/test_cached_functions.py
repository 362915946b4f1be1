"""Cached functions: which caller refreshes a result, and when; their keys and tags."""

from __future__ import annotations

import asyncio
import math
import random
from collections.abc import Callable
from dataclasses import replace
from functools import wraps
from typing import Any

import pytest

from tests.harness.memory_node import Going, Memory
from tests.harness.seeds import seeds
from tiercluster.cluster.protocol.messages import Store
from tiercluster.cluster.session.operations import build_request
from tiercluster.errors import Unavailable
from tiercluster.memoize.calls.cached_calls import CachedCalls, Caching
from tiercluster.memoize.calls.get_or_set import get_or_set
from tiercluster.memoize.calls.single_flight import SINGLE_FLIGHT_LOCK_S
from tiercluster.memoize.keys.function_keys import FunctionKeys
from tiercluster.operations.operations import GetOp, OnceStoreOp, StoreOp
from tiercluster.operations.options import OnError
from tiercluster.operations.selectors import selects
from tiercluster.operations.steps import Compute
from tiercluster.procedures.error_policy import ErrorPolicy
from tiercluster.values.encodings import COST, COSTLY_S, ENCODING, ENVELOPE
from tiercluster.values.keys import Space, encode_key
from tiercluster.values.limits import CLAIM_S

TTL_S = 60.0


class Report:
    """A function that takes a second and counts its calls; with a ``failure`` it raises that."""

    def __init__(self, memory: Memory, stale_s: float = 0.0, **options: Any) -> None:
        self.memory, self.made = memory, 0
        self.failure: type[BaseException] | None = None
        caching = {
            "ttl": TTL_S,
            "key": "r",
            "cache_none": True,
            "unless": None,
            "tags": (),
            "lock": None,
        }
        self.calls = CachedCalls(
            memory.api, self.make, Caching(stale_s=stale_s, **{**caching, **options})
        )

    def make(self) -> int:
        if self.failure is not None:
            raise self.failure
        self.memory.now += 1.0
        self.made += 1
        return self.made

    def __call__(self) -> Any:
        return self.memory.run(self.calls.call((), {}))


def test_one_caller_renews_an_outdated_result_while_the_others_get_the_old_one(
    memory: Memory,
) -> None:
    report = Report(memory, stale_s=30.0)
    assert [report(), report()] == [1, 1]
    memory.now += TTL_S
    first = Going(memory, report.calls.call((), {}))
    while report.made == 1:
        first.step()
    assert [report(), report()] == [1, 1]
    while not first.is_done:
        first.step()
    assert [first.result, report(), report.made] == [2, 2, 2]
    memory.now += TTL_S + 30.0
    assert report() == 3


def test_a_client_that_gets_the_lock_after_a_renewal_computes_nothing(memory: Memory) -> None:
    report = Report(memory, stale_s=30.0)
    report()
    memory.now += TTL_S
    late = Going(memory, report.calls.call((), {}))
    late.step()
    assert report() == 2
    while not late.is_done:
        late.step()
    assert [late.result, report.made] == [2, 2]


def test_after_a_failure_the_others_keep_the_old_result_for_a_while(memory: Memory) -> None:
    report = Report(memory, stale_s=30.0)
    report()
    memory.now += TTL_S
    report.failure = RuntimeError
    with pytest.raises(RuntimeError):
        report()
    assert [report(), report()] == [1, 1]
    report.failure = None
    for _ in range(2):
        memory.now += SINGLE_FLIGHT_LOCK_S / 2
        memory.run(memory.api.locks.maintain())
    assert report() == 2


def test_nobody_waits_for_the_lock_of_a_renewal_that_has_failed(memory: Memory) -> None:
    report = Report(memory, stale_s=30.0, lock=600.0)
    report()
    memory.now += TTL_S
    report.failure = ZeroDivisionError
    with pytest.raises(ZeroDivisionError):
        report()
    report.failure = None
    memory.now += 30.0
    began = memory.now
    assert report() == 2
    assert memory.now < began + 2.0


def test_a_cancelled_renewal_leaves_no_lock(memory: Memory) -> None:
    report = Report(memory, stale_s=30.0)
    report()
    memory.now += TTL_S
    report.failure = asyncio.CancelledError
    with pytest.raises(asyncio.CancelledError):
        report()
    memory.run(memory.api.locks.maintain())
    report.failure = None
    assert report() == 2


@pytest.mark.parametrize("lock", [None, True])
def test_one_caller_renews_a_result_however_long_that_takes(memory: Memory, lock: Any) -> None:
    report = Report(memory, stale_s=600.0, lock=lock)
    report()
    memory.now += TTL_S
    first = computing(report)
    for _ in range(4):
        memory.now += SINGLE_FLIGHT_LOCK_S / 2
        memory.run(memory.api.locks.maintain())
        assert report() == 1
    assert [finished(first), report()] == [2, 2]


def test_without_the_lock_the_old_result_is_returned(memory: Memory) -> None:
    report = Report(memory, stale_s=30.0)
    report()
    memory.now += TTL_S
    memory.fails[OnceStoreOp] = Unavailable("the owner of the lock is away")
    assert [report(), report.made] == [1, 1]


def test_a_stale_period_does_not_keep_a_result_whose_ttl_is_zero(memory: Memory) -> None:
    Report(memory, stale_s=30.0, ttl=0)()
    assert memory.run(memory.api.ttl("r")) is None


@pytest.mark.parametrize("stale_s", [-1.0, math.nan])
def test_an_invalid_stale_period_is_refused(memory: Memory, stale_s: float) -> None:
    with pytest.raises(ValueError, match="stale"):
        Report(memory, stale_s)


def test_a_result_is_invalidated_by_its_tags(memory: Memory) -> None:
    report = Report(memory, stale_s=30.0, tags=("reports", "r:{{}}"))
    assert [report(), report()] == [1, 1]
    memory.run(memory.api.tags.invalidate("r:{}"))
    assert [report(), report()] == [2, 2]


def keys(memory: Memory, function: Callable[..., Any], **options: Any) -> CachedCalls:
    options = {"key": None, "tags": ()} | options
    caching = Caching(None, cache_none=True, unless=None, stale_s=0.0, lock=None, **options)
    return CachedCalls(memory.api, function, caching)


def test_a_template_takes_the_arguments_by_name_place_and_attribute(memory: Memory) -> None:
    def find(self: Any, user: int, lang: str = "en", **more: Any) -> None: ...

    key = keys(memory, find, key="{self.real}:{user}:{lang}:{0.imag}:{more[page]}")
    assert key.key_for((7, 1), {"page": 3}) == "7:1:en:0:3"
    for wrong in ({"key": "{usr}"}, {"tags": ["{usr.id}"]}):
        with pytest.raises(ValueError, match="refers to 'usr', which is not an argument"):
            keys(memory, find, **wrong)
    with pytest.raises(TypeError, match="a list of tags"):
        keys(memory, find, tags="user")


def test_a_template_whose_fields_run_together_is_refused(memory: Memory) -> None:
    for template in ("{a}{b}", "{a}x{b}", "{a}%{b}"):
        with pytest.raises(ValueError, match="between its fields"):
            keys(memory, lambda a, b: None, key=template)


@pytest.mark.parametrize("template", ["find:{text}:{page}", "{text}"])
@pytest.mark.parametrize("version", [None, 2])
def test_a_template_takes_text_of_any_length(template: str, version: int | None) -> None:
    made = FunctionKeys(lambda text, page: None, template, (), version)
    texts = ["", ":" * 400, "ä" * 600, *("x" * size for size in range(1010, 1030))]
    found = {encode_key(made.key((text, 1), {})).decode() for text in texts}
    assert len(found) == len(texts)
    assert made.template is not None
    if not made.own_tag:
        selector = made.pattern.selector(space := Space(b""))
        assert all(selects(selector, space.encode_key(key)) for key in found), "`clear` finds them"


@pytest.mark.parametrize("key", [None, "k:{x}", lambda x: b"k"])
def test_another_version_has_other_keys(memory: Memory, key: Any) -> None:
    made = [keys(memory, lambda x: x, key=key, version=version) for version in (None, 0, 1, "a", 1)]
    assert len({calls.key_for((1,), {}) for calls in made}) == 4


def test_the_key_includes_the_closure_as_it_is_at_the_call(memory: Memory) -> None:
    rates, factor = {"tax": 1}, 1
    calls = keys(memory, lambda: rates["tax"] * factor)
    assert memory.run(calls.call((), {})) == 1
    rates["tax"] = 2
    assert memory.run(calls.call((), {})) == 2
    factor = 3
    late = Going(memory, calls.call((), {}))
    late.step()
    factor = 4  # after the key was made
    assert finished(late) == 8
    factor = 3
    assert memory.run(calls.call((), {})) == 6
    assert memory.api.swallowed.counts() == {"SerializationError": 1}


@pytest.mark.parametrize("key", [None, "rate:{rates[0]}"])
def test_a_result_is_not_stored_if_its_arguments_changed_before_the_function_began(
    memory: Memory, key: str | None
) -> None:
    rates, calls = [1], keys(memory, lambda rates: rates.pop(), key=key)
    late = Going(memory, calls.call((rates,), {}))
    late.step()
    rates[0] = 2  # by another task, while this one waits for the cluster
    assert finished(late) == 2

    def stored() -> list[bytes]:  # apart from the note that lists the function as uncached
        return [name for name in memory.entries if not name.endswith(b":u")]

    assert not stored()
    assert memory.run(calls.call(([1],), {})) == 1
    assert bool(stored()) == bool(key), "only with a custom key may the function change them"


def test_a_function_may_count_its_calls(memory: Memory) -> None:
    seen, count = [], 0

    def double(x: int) -> int:
        nonlocal count
        count += 1
        seen.append(x)
        return 2 * x

    calls = keys(memory, double)
    assert [memory.run(calls.call((x,), {})) for x in (1, 2, 1, 2)] == [2, 4, 2, 4]
    assert (seen, count) == ([1, 2], 2)


# --- invalidations meet callers that are still computing ------------------------------------------


def finished(going: Going) -> Any:
    while not going.is_done:
        going.step()
    return going.result


def computing(report: Report) -> Going:
    going, before = Going(report.memory, report.calls.call((), {})), report.made
    while report.made == before:
        going.step()
    return going


@pytest.mark.parametrize("seed", seeds(1, 40))
def test_no_result_is_served_that_was_begun_before_an_invalidation(
    memory: Memory, seed: int
) -> None:
    """Callers take turns at each message; entries grow old and vanish."""
    chance, row, least = random.Random(seed), [0], 0
    stale_s, lock = chance.choice((0, 30)), chance.choice((None, True))
    calls = CachedCalls(memory.api, lambda: row[0], Caching(5, "k", True, None, stale_s, (), lock))
    going: list[tuple[Going, bool, int]] = []  # whether it changes the row; the row it stands for
    for _ in range(600):
        memory.now += chance.random() / 4
        if chance.random() < 0.02 and memory.entries:
            memory.evict(chance.choice(list(memory.entries)))
        if len(going) < 4:
            verb = chance.choice([calls.call] * 4 + [calls.invalidate, calls.refresh])
            changes = verb != calls.call
            row[0] += changes
            going.append((Going(memory, verb((), {})), changes, row[0] if changes else least))
        call, changes, known = one = chance.choice(going)
        call.step()
        if call.is_done:
            going.remove(one)
            assert changes or call.result >= known
            least = max(least, known)


def test_a_claim_reads_as_absent_and_is_shared(memory: Memory) -> None:
    report = Report(memory)
    first, second = computing(report), computing(report)
    assert memory.run(memory.api.get("r", "none")) == "none"
    assert memory.run(memory.api.exists("r")) is False
    assert [finished(second), finished(first), report()] == [2, 1, 2]
    memory.steps.clear()
    report()
    assert [type(step) for step in memory.steps] == [GetOp], "a hit is one message"


def test_the_claim_of_a_caller_that_died_ends(memory: Memory) -> None:
    computing(Report(memory))
    assert [entry.ends for entry in memory.entries.values()] == [100.0 + CLAIM_S]


@pytest.mark.parametrize("steps", [1, 2], ids=["claiming", "computing"])
def test_an_interrupted_call_leaves_no_claim(memory: Memory, steps: int) -> None:
    procedure = Report(memory).calls.call((), {})
    for _ in range(steps):
        memory.carry_out(procedure.send(None))
    assert memory.entries
    memory.carry_out(procedure.throw(KeyboardInterrupt()))
    with pytest.raises(KeyboardInterrupt):
        memory.run(procedure)
    assert not memory.entries


def test_a_result_that_is_not_cached_leaves_no_claim(memory: Memory) -> None:
    Report(memory, unless=bool)()
    assert not memory.entries


def test_without_a_claim_the_result_is_returned_and_not_stored(memory: Memory) -> None:
    memory.api.options = replace(memory.api.options, on_error=OnError.MISS)
    memory.api.errors = ErrorPolicy(memory.api.options, memory.api.swallowed)
    memory.fails = dict.fromkeys((GetOp, OnceStoreOp), Unavailable("the owner is away"))
    assert Report(memory)() == 1
    assert not memory.entries


@pytest.mark.parametrize("away", [OnceStoreOp, GetOp], ids=["claim", "tags"])
@pytest.mark.parametrize("is_back", [True, False])
def test_a_holder_that_began_during_a_failover_is_followed_by_one_caller_not_by_all(
    memory: Memory, away: type, is_back: bool
) -> None:
    """But if the fault lasts, they do not queue."""
    report = Report(memory, lock=True, tags=["t"])
    holder = Going(memory, report.calls.call((), {}))
    while not memory.locks:
        holder.step()
    holder.step()  # it misses under the lock
    memory.fails[away] = Unavailable("the owner is away")
    while not report.made:
        holder.step()
    if is_back:
        memory.fails.clear()
    assert finished(holder) == 1
    assert memory.api.space.encode_key("r") not in memory.entries, "it leaves no claim"
    assert len(memory.locks) == (0 if is_back else 1), "the lock that tells all others to compute"


def test_a_value_that_only_looks_like_a_claim_is_not_taken_for_one(memory: Memory) -> None:
    report = Report(memory, lock=True)
    going = Going(memory, report.calls.call((), {}))
    while not memory.locks:
        going.step()
    going.step()  # it misses under the lock
    memory.run(memory.api.set("r", bytes(30), CLAIM_S * 0.6))
    while not report.made:
        going.step()
    memory.now += CLAIM_S * 0.7
    assert finished(going) == report()


def test_with_on_error_miss_callers_wait_for_the_holder_of_the_lock(memory: Memory) -> None:
    object.__setattr__(memory.api.options, "on_error", OnError.MISS)
    report = Report(memory, lock=True)
    holder, waiting = computing(report), Going(memory, report.calls.call((), {}))
    while memory.now < 100.0 + SINGLE_FLIGHT_LOCK_S / 2:
        waiting.step()
    assert [finished(holder), finished(waiting)] == [1, 1]
    assert sum(isinstance(step, Compute) for step in memory.steps) == 1


@pytest.mark.parametrize("cost_s", [COSTLY_S / 2, COSTLY_S * 2])
@pytest.mark.parametrize("how", ["cached", "get_or_set", "set", "tagged"])
def test_the_owner_learns_that_a_value_was_costly(memory: Memory, how: str, cost_s: float) -> None:
    def make() -> int:
        memory.now += cost_s
        return 1

    api, caching = memory.api, Caching(TTL_S, "r", True, None, 0.0, (), None)
    calls = {
        "cached": CachedCalls(api, make, caching).call((), {}),
        "get_or_set": get_or_set(api, "r", make, TTL_S, None),
        "set": api.set("r", 1, TTL_S, (), cost_s),
        "tagged": api.set("r", 1, TTL_S, ["t"], cost_s),
    }
    memory.run(calls[how])
    fields, _ = build_request(
        [step for step in memory.steps if isinstance(step, StoreOp)][-1], (0,)
    )
    assert isinstance(fields, Store)
    assert (fields.flags[0] & COST > 0) == (cost_s > COSTLY_S)
    assert (fields.flags[0] & ENCODING == ENVELOPE) == (how in ("tagged", "cached"))


def test_what_a_long_call_relies_on_is_read_so_that_it_is_not_evicted(memory: Memory) -> None:
    _going = computing(Report(memory, lock=True, tags=["t"]))
    memory.steps.clear()
    memory.run(memory.api.locks.maintain())
    read = {key for step in memory.steps if isinstance(step, GetOp) for key in step.keys}
    assert read == memory.entries.keys()
    assert len(read) == 3, "the lock, the claim, and the token of the tag"


@pytest.mark.parametrize("left", ["an invalidated result", "an old claim"])
def test_a_long_call_is_cached_although_what_it_found_expires_meanwhile(
    memory: Memory, left: str
) -> None:
    report = Report(memory, lock=True, tags=["t"])
    if left == "an old claim":
        computing(Report(memory))
        memory.now += CLAIM_S - TTL_S
    else:
        report()
        memory.run(memory.api.tags.invalidate("t"))
    going = computing(report)
    memory.now += 2 * TTL_S
    assert finished(going) == report()


def test_a_holder_that_has_lost_only_its_lock_still_stores_its_result(memory: Memory) -> None:
    report = Report(memory, lock=True)
    first = computing(report)
    memory.now += SINGLE_FLIGHT_LOCK_S
    _second = computing(report)
    assert finished(first) == memory.run(memory.api.get("r", None)) == 1


def test_an_invalidation_reaches_a_call_whose_lock_is_renewed(memory: Memory) -> None:
    report = Report(memory, lock=True)
    going = computing(report)
    assert memory.run(report.calls.invalidate((), {}))
    memory.run(memory.api.locks.maintain())
    assert [finished(going), report()] == [1, 2]


def page(db: str = "", number: int = 0, lang: str = "en") -> None: ...


@pytest.mark.parametrize(
    ("wrapper", "args"),
    [
        (lambda db, number, lang="de": None, ("db", 7)),
        (lambda *args, lang="de", **kwargs: None, ("db", 7)),
        (lambda number, lang="de": None, (7,)),
    ],
    ids=["another default", "among any arguments", "it supplies one"],
)
def test_templates_take_the_arguments_as_a_wrapper_does(
    wrapper: Callable[..., None], args: tuple[Any, ...]
) -> None:
    inner = wraps(page)(wrapper)
    for function in (inner, wraps(inner)(lambda *args, **kwargs: None)):
        keys = FunctionKeys(function, "page:{number}:{lang}", ["{number}:{lang}"], None)
        assert (keys.key(args, {}), keys.tags(args, {})) == ("page:7:de", ("7:de",))
        assert keys.key(args, {"lang": "en"}) == "page:7:en"
