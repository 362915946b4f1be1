"""The invalidation table: each change is sent once, in numbered messages, and all is bounded."""

from __future__ import annotations

import pytest

from tiercluster.cluster.protocol.messages import Invalidated
from tiercluster.cluster.protocol.routing import slot_of
from tiercluster.node.common.effects import Watching
from tiercluster.node.shard import near_cache as module
from tiercluster.node.shard.near_cache import NOT_WATCHING, WATCHER_S, InvalidationTable

K, L, M = b"\0k", b"\0l", b"\0m"


class Node:
    def __init__(self, *clients: bytes) -> None:
        self.watches = InvalidationTable(100)
        self.now = 10.0
        self.subscriptions = {client: self.renew(client).subscription for client in clients}

    def renew(self, client: bytes, subscription: int = 0, identity: bytes = b"") -> Watching:
        return self.watches.renew(client, identity or client, subscription, self.now)

    def watch(self, client: bytes, *keys: bytes) -> Watching:
        return self.watches.watch(client, keys, list(map(slot_of, keys)))

    def fire(self, *keys: bytes) -> None:
        for key in keys:
            self.watches.invalidate(key, slot_of(key))

    def told(self) -> list[tuple[bytes, int, tuple[bytes, ...] | str]]:
        """The recipient, the number and the contents of each message."""
        return [
            (identity, m.seq, "everything" if m.everything else m.keys)
            for identity, m in self.watches.pop_invalidations()
        ]


def test_a_change_is_sent_once_to_each_watcher() -> None:
    node = Node(b"a", b"b", b"c")
    node.watch(b"a", K, L)
    node.watch(b"b", K)
    node.watch(b"c", L)
    node.fire(K)
    assert node.watches.has_invalidations
    assert sorted(node.told()) == [(b"a", 1, (K,)), (b"b", 1, (K,))]
    node.fire(K)
    assert not node.watches.has_invalidations
    assert node.told() == []
    assert node.watches.count == 2


def test_keys_that_change_together_are_invalidated_in_one_message() -> None:
    node = Node(b"a")
    node.watch(b"a", K, L, M)
    node.fire(K, L)
    assert node.told() == [(b"a", 1, (K, L))]
    node.fire(M)
    assert node.told() == [(b"a", 2, (M,))]


def test_a_watch_is_numbered_after_all_earlier_invalidations() -> None:
    """Otherwise the client would mistake earlier invalidations for those of its read, or miss later
    ones."""
    node = Node(b"a")
    node.watch(b"a", K)
    node.fire(K)
    watching = node.watch(b"a", K)
    assert watching.seq == 1
    node.fire(K)
    assert node.told() == [(b"a", 1, (K,)), (b"a", 2, (K,))]


def test_a_lease_covers_all_earlier_invalidations() -> None:
    node = Node(b"a")
    node.watch(b"a", K)
    node.fire(K)
    assert node.renew(b"a", node.subscriptions[b"a"]).seq == 1


def test_an_unknown_client_gets_no_invalidations() -> None:
    assert Node().watch(b"a", K) == NOT_WATCHING


@pytest.mark.parametrize(("subscription", "identity"), [(0, b"a"), (99, b"a"), (None, b"another")])
def test_another_subscription_or_connection_begins_without_watches(
    subscription: int | None, identity: bytes
) -> None:
    node = Node(b"a")
    node.watch(b"a", K)
    known = node.subscriptions[b"a"]
    again = node.renew(b"a", known if subscription is None else subscription, identity)
    assert again.subscription not in (0, known)
    assert again.seq == 0
    node.fire(K)
    assert node.told() == []
    assert node.watches.count == 0


def test_renewing_a_subscription_keeps_its_watches() -> None:
    node = Node(b"a")
    node.watch(b"a", K)
    assert node.renew(b"a", node.subscriptions[b"a"]).subscription == node.subscriptions[b"a"]
    node.fire(K)
    assert node.told() == [(b"a", 1, (K,))]


def test_a_client_that_is_silent_is_forgotten() -> None:
    node = Node(b"a", b"b")
    node.watch(b"a", K)
    node.watch(b"b", K)
    node.now += WATCHER_S
    node.renew(b"b", node.subscriptions[b"b"])
    node.now += 0.1
    node.watches.expire(node.now)
    assert node.watch(b"a", K) == NOT_WATCHING
    node.fire(K)
    assert node.told() == [(b"b", 1, (K,))]


def test_a_key_that_was_not_found_is_not_watched() -> None:
    node = Node(b"a")
    assert node.watch(b"a", K, L).added == {K, L}
    assert node.watch(b"a", L, M).added == {M}
    node.watches.unwatch(b"a", [L, M])
    node.fire(K, L, M)
    assert node.told() == [(b"a", 1, (K,))]
    assert node.watches.count == 0


def test_a_prefix_delete_invalidates_its_keys_whether_they_have_entries_or_not() -> None:
    node = Node(b"a")
    node.watch(b"a", b"\0x1", b"\0x2", b"\0y")
    for key in (b"\0x1", b"\0x2", b"\0y"):
        node.watches.invalidate_prefix(b"\0x", (slot_of(key),))
    (_, first, keys), *more = node.told()
    assert (first, set(keys), more) == (1, {b"\0x1", b"\0x2"}, [])
    assert node.watches.count == 1


def test_when_owners_change_all_drop_everything() -> None:
    node = Node(b"a", b"b")
    node.watch(b"a", K)
    node.fire(K)
    node.watches.drop_all()
    assert node.told() == [(b"a", 1, "everything"), (b"b", 1, "everything")]
    assert node.watches.count == 0
    assert node.watch(b"a", K).seq == 1


def test_a_client_that_watches_too_much_drops_everything(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "MAX_A_WATCHER", 2)
    node = Node(b"a")
    node.watch(b"a", K, L)
    assert node.watch(b"a", M).seq == 1
    node.fire(K, M)
    assert node.told() == [(b"a", 1, "everything"), (b"a", 2, (M,))]
    assert node.watch(b"a", K, L, M) == NOT_WATCHING


def test_when_all_watch_too_much_the_one_with_the_most_drops_everything(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(module, "MAX_WATCHES", 3)
    node = Node(b"a", b"b")
    node.watch(b"a", K, L)
    node.watch(b"b", K)
    node.watch(b"b", L)
    assert node.told() == [(b"a", 1, "everything")]
    assert node.watches.count == 2


def test_dropped_watches_go_a_few_at_a_time_and_cause_no_invalidation(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(module, "TIDY_KEYS", 2)
    node, keys = Node(b"a", b"b"), [b"\0%d" % number for number in range(9)]
    node.watch(b"a", K, L, *keys)
    node.watch(b"b", K)
    node.watches.drop_all()
    node.told()
    node.watch(b"a", K)
    node.fire(L)
    left = []
    for _ in range(6):
        node.watches.expire(node.now)
        left.append(sum(map(len, node.watches._buckets)))  # noqa: SLF001 - only memory shows it
    assert left == [8, 6, 4, 2, 1, 1]
    node.fire(K, *keys)
    assert node.told() == [(b"a", 2, (K,))]
    assert node.watches.count == 0


def test_a_prefix_with_very_many_watches_makes_all_drop_everything(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(module, "MAX_PREFIX_KEYS", 2)
    node = Node(b"a")
    node.watch(b"a", K, L, M)
    node.watches.invalidate_prefix(b"\0", list({slot_of(K), slot_of(L), slot_of(M)}))
    assert node.told() == [(b"a", 1, "everything")]
    assert node.watches.emptied == 1


def test_the_number_of_clients_is_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "MAX_WATCHERS", 1)
    node = Node(b"a")
    assert node.renew(b"b") == NOT_WATCHING
    assert node.renew(b"a", node.subscriptions[b"a"]).subscription == node.subscriptions[b"a"]


def test_the_number_of_keys_in_an_invalidation_is_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "MAX_INVALIDATED_KEYS", 2)
    node = Node(b"a")
    node.watch(b"a", K, L, M)
    node.fire(K, L, M)
    assert node.told() == [(b"a", 1, (K, L)), (b"a", 2, (M,))]
    assert node.watches.keys_invalidated == 3


def test_the_message_names_its_subscription() -> None:
    node = Node(b"a")
    node.watch(b"a", K)
    node.fire(K)
    assert node.watches.pop_invalidations() == [
        (b"a", Invalidated(node.subscriptions[b"a"], 1, (K,), False))
    ]
