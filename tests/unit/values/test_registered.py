"""Classes that the application registers, as values and as arguments."""

import cbor2
import numpy
import pytest

from tiercluster import register_type
from tiercluster.errors import SerializationError
from tiercluster.memoize.reach.reach import fingerprint
from tiercluster.values.encodings import Encoding
from tiercluster.values.serialization import ValueCodec

CBOR = ValueCodec("cbor")


class Signal:
    def __init__(self, samples, unit=None):
        self.samples, self.unit = samples, unit


def register(kind=Signal, **changes):
    how = {
        "parts": (list | numpy.ndarray, str | None),
        "encode": lambda one: (one.samples, one.unit),
        "decode": kind,
    }
    register_type(kind, **how | changes)


@pytest.fixture(autouse=True)
def _registered():
    register()


def test_an_instance_comes_back_and_counts_by_its_parts():
    (found,) = CBOR.decode(*CBOR.encode([signal := Signal(numpy.arange(3), "V")]))
    assert (type(found), found.samples.tolist(), found.unit) == (Signal, [0, 1, 2], "V")
    assert fingerprint(found) == fingerprint(signal) != fingerprint(Signal(signal.samples))


@pytest.mark.parametrize("parts", [[], [1], [1, 10**9, None], [1, [], None, 1], [2, [], None]])
def test_other_parts_or_another_version_never_reach_decode(parts):
    calls = []
    register(decode=lambda *parts: calls.append(parts))
    with pytest.raises(SerializationError):
        CBOR.decode(cbor2.dumps(cbor2.CBORTag(27, [f"{__name__}:Signal", *parts])), Encoding.CBOR)
    assert not calls


@pytest.mark.parametrize(
    ("value", "why"),
    [
        (Signal([], 1), "part 1 of Signal must be str or NoneType, not int"),
        (type("Noise", (Signal,), {})([]), "register_type"),
        ({Signal([])}, "not allowed within a dict key"),
    ],
)
def test_what_could_not_be_read_is_not_written(value, why):
    with pytest.raises(SerializationError, match=why):
        CBOR.encode(value)


def test_decode_must_return_the_class():
    register(decode=lambda samples, unit: samples)
    with pytest.raises(SerializationError, match="expected Signal"):
        CBOR.decode(*CBOR.encode(Signal([])))


def test_a_class_that_is_defined_again_replaces_the_earlier_one():
    stored = CBOR.encode(Signal([]))
    register(again := type("Signal", (Signal,), {}))
    assert type(CBOR.decode(*stored)) is again
    with pytest.raises(SerializationError):
        CBOR.encode(Signal([]))


def test_an_invalid_registration_is_refused():
    for kind in (int, list, tuple, numpy.ndarray):
        with pytest.raises(ValueError, match="built-in format"):
            register(kind)
    with pytest.raises(TypeError, match="plain classes"):
        register(parts=(list[int],))
    with pytest.raises(TypeError, match="integer version"):
        register(version="2")
