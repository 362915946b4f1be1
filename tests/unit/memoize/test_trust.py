"""A trace of a writer without the reader's secret may ask only about what the call names."""

from __future__ import annotations

import os
import uuid
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any
from zoneinfo import ZoneInfo

import pytest

from tests.harness.process import WAIT_TIMEOUT_S
from tests.harness.served_cluster import ServedCluster
from tiercluster import Client
from tiercluster.memoize.code.digests import digest_of
from tiercluster.memoize.inputs import environment, files
from tiercluster.memoize.inputs.traces import STATE_BYTES, Input, Kind, Root, Trace

Patch = pytest.MonkeyPatch
Person = Callable[..., Client]
SECRET = "the secret of the team"


@pytest.fixture
def person(served: ServedCluster, tmp_path: Path, monkeypatch: Patch) -> Iterator[Person]:
    """Become the user of this name, and connect. All users have the same files."""
    for name in ("personal/a.csv", "own.csv", "shop/data/a.csv", "shop/data/.key", "shop/notes"):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text("1")
    monkeypatch.chdir(tmp_path / "shop")
    monkeypatch.setenv("HOME", str(tmp_path))
    for name in ("DB_PASSWORD", "MODEL", "OTHER"):
        monkeypatch.setenv(name, "horse")
    namespace = uuid.uuid4().hex

    def connect(name: str, secret: str | None = None) -> Client:
        monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / ".state" / name))
        client = Client(served.address, timeout=WAIT_TIMEOUT_S, hmac_key=secret)
        return clients.enter_context(client).namespaced(namespace)

    with ExitStack() as clients:
        yield connect


def draw() -> object:
    return os.urandom(8), ["data", "*.csv", "a.csv", "DB_PASSWORD", "MODEL", "/dev/zero"]


def guess(kind: Kind, name: str, state: bytes, pattern: str = "", count: int = 1) -> list[Input]:
    return [Input(kind, Root.NONE, name.encode(), pattern.encode(), (state[:STATE_BYTES],) * count)]


def of_file(name: str) -> list[Input]:
    return guess(Kind.FILE, name, files.read_states([name])[name])


def of_listing(name: str, pattern: str, *found: str) -> list[Input]:
    return guess(Kind.LISTING, name, digest_of(list(found)), pattern)


def of_variable(name: str, count: int = 1) -> list[Input]:
    return guess(Kind.VARIABLE, name, environment.value_digest("horse"), count=count)


RIGHT_GUESSES: dict[str, Callable[[], list[Input]]] = {
    "a file outside": lambda: of_file("../personal/a.csv"),
    "a file in the home": lambda: of_file("../own.csv"),
    "a file in the checkout": lambda: of_file("notes"),
    "a hidden file": lambda: of_file("data/.key"),
    "an absent file": lambda: of_file("../personal/b"),
    "a detour": lambda: of_file("../personal/../shop/data/a.csv"),
    "a device": lambda: of_file("/dev/zero"),
    "an outline": lambda: guess(Kind.SIZE_AND_TIME, "notes", files.hash_size_and_time("notes")),
    "a directory": lambda: of_listing("../personal", "*", "a.csv"),
    "the home": lambda: of_listing("..", "*.csv", "own.csv"),
    "a first letter": lambda: of_listing("data", "a*", "a.csv"),
    "a deep pattern": lambda: of_listing(".", "*/" * 2000 + "x"),
    "a circular pattern": lambda: of_listing(".", "*/../" * 4 + "x"),
    "repeated work": lambda: of_listing("data", "*", "a.csv") * 100,
    "a variable": lambda: of_variable("OTHER"),
    "a secret": lambda: of_variable("DB_PASSWORD"),
    "many values": lambda: of_variable("MODEL", 100),
}


def hits(person: Person, inputs: list[Input], secret: str | None) -> tuple[bool, bool]:
    forged = Trace(tuple(inputs)).pack()
    with Patch.context() as patch:
        patch.setattr(Trace, "pack", lambda _: forged)
        planted = person("writer").cached(draw)()
    cached = person("reader", secret).cached(draw)
    return bool(cached.explain()), cached() == planted


@pytest.mark.slow_after_first
@pytest.mark.parametrize("secret", [None, SECRET])
@pytest.mark.parametrize("about", RIGHT_GUESSES)
def test_a_right_guess_of_a_stranger_misses(person: Person, about: str, secret: str | None) -> None:
    assert hits(person, RIGHT_GUESSES[about](), secret) == (False, False)


def test_a_stranger_may_ask_about_what_the_call_names(person: Person) -> None:
    inputs = of_file("data/a.csv") + of_listing("data", "*.csv", "a.csv") + of_variable("MODEL")
    assert hits(person, inputs, SECRET) == (True, True)


@pytest.mark.slow_after_first
@pytest.mark.parametrize(
    ("read", "argument"),
    [
        (lambda name: Path(name).read_text(), "../personal/a.csv"),
        (lambda name: Path(f"../personal/{name}.csv").read_text(), "a"),
        (lambda name: Path("../" + name + ".csv").read_text(), "own"),
        (lambda name: [path.read_text() for path in Path(name).rglob("*.csv")], "."),
        (lambda name: [path.read_text() for path in Path("data").glob(f"{name}*.csv")], "a"),
        (lambda command: os.system(command), "test -s ../personal/a.csv"),
        (lambda pattern: None, "data/*.csv"),
        (lambda name: Path(name.replace("data/a", "../own")).read_text(), "data/a.csv"),
        (lambda name: Path(os.environ[name], "flag").exists(), "MODEL"),
        (lambda name: ZoneInfo.no_cache(name).key, "Europe/Berlin"),
    ],
)
def test_colleagues_without_a_common_secret_share_calls_and_items(
    person: Person, read: Callable[[str], object], argument: str
) -> None:
    def results(client: Client) -> Any:
        declared = ["program:test"]
        single = client.cached(untracked=declared)(lambda name: (read(name), os.urandom(8)))
        batched = client.batched(untracked=declared)(
            lambda names: [(read(name), os.urandom(8)) for name in names]
        )
        return single(argument), batched([argument])

    assert results(person("ada", SECRET)) == results(person("bob"))


def read_unnamed() -> object:
    return Path("seton"[::-1]).read_text(), os.urandom(8)


def test_a_file_that_nothing_names_is_checked_for_oneself_and_the_team(person: Person) -> None:
    of_team = person("ada", SECRET).cached(read_unnamed)()
    assert "TIERCLUSTER_HMAC_KEY" in str(person("eve").cached(read_unnamed).explain())
    own = person("eve").cached(read_unnamed)()
    assert person("eve").cached(read_unnamed)() == own != of_team
    assert (
        person("ada", SECRET).cached(read_unnamed)() == person("bob", SECRET).cached(read_unnamed)()
    )
