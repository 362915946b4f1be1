"""Reads and restores the global random generators of Python and of libraries.

A generator is named by its module, such as "numpy.random". Until the program has seeded a
generator, one draw is as good as another, so all its unseeded states count as one.

A hit can restore the generators of Python, NumPy, Faker and PyTorch on the CPU. For the others,
such as those on a GPU or inside Polars, we can tell only whether they are seeded. A result from
such a generator is stored only if the generator is unseeded, or the function seeds it first.
"""

from __future__ import annotations

import _random
import linecache
import re
import struct
import sys
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import cache, lru_cache, partial
from importlib import import_module
from typing import Any, Final, NamedTuple

from tiercluster.memoize.code.digests import digest_of
from tiercluster.memoize.code.libraries import read_or_empty
from tiercluster.memoize.code.origins import file_of, globals_in, is_in_library
from tiercluster.values.classes import derives_from

from . import seeds

MAX_STATE_BYTES: Final = 2**13
UNSEEDED: Final = digest_of("unseeded")
# Without a seed from the program, PyTorch takes 64 random bits, which are almost never below this.
MAX_TORCH_SEED: Final = 2**48

# A Mersenne Twister's words and position, and a normal number that it may have kept for later.
_TWISTER = struct.Struct(f"<{seeds.WORDS + 1}I?d")
_TWISTER_TAIL = struct.Struct("<I?d")
_NUMPY_BYTES = 4 * (seeds.WORDS + 1)  # the same words and position, in NumPy's memory

_HEADER_BYTES = object.__basicsize__
_PYTHON_BYTES = _random.Random.__basicsize__ - _HEADER_BYTES

_latest_python_state: dict[tuple[bytes, float | None], Any] = {}  # by its raw memory
_latest_numpy_state: dict[bytes, bytes] = {}  # packed, by its raw memory


class OpaqueGenerator(NamedTuple):
    """A library's generator whose state Python cannot read, so that only the code shows its use.

    Attributes:
        seeder: The name of the function that seeds it.
        samplers: The names of the functions and methods that draw from it.
    """

    seeder: str
    samplers: tuple[str, ...]


OPAQUE_GENERATORS: Final = {
    "polars": OpaqueGenerator("set_random_seed", ("sample", "shuffle", "rank")),
    "cv2": OpaqueGenerator("setRNGSeed", ("randu", "randn", "randShuffle", "kmeans")),
    "tensorflow": OpaqueGenerator("set_seed", ("random", "shuffle", "fit")),
}


class Snapshot:
    """The state of one global generator at some moment. Equal snapshots mean that nothing drew.

    Args:
        state: The state, in any form that can be compared.
        pack: Returns the state as the bytes that `restore` takes; empty if it cannot be restored.
        is_seeded: Returns whether the state comes from a seed.
    """

    def __init__(
        self, state: object, pack: Callable[[], bytes], is_seeded: Callable[[], bool]
    ) -> None:
        self.state = state
        self.pack = pack
        self.is_seeded = is_seeded

    def digest(self) -> bytes:
        """Return the hash that a result which starts from this state depends on."""
        return digest_of(self.pack()) if self.is_seeded() else UNSEEDED


def take_snapshots() -> dict[str, Snapshot]:
    """Return a snapshot of each generator whose module is loaded, by name."""
    snapshots = {name: take_snapshot(name) for name in _GENERATORS if name in sys.modules}
    return {name: snapshot for name, snapshot in snapshots.items() if snapshot is not None}


def take_snapshot(name: str) -> Snapshot | None:
    """Return a snapshot of a generator; None if its module is not loaded, or only half."""
    with suppress(KeyError, AttributeError, TypeError):
        return _GENERATORS[name].take_snapshot(sys.modules[name])
    return None


def current_digest(name: str) -> bytes:
    """Return the `Snapshot.digest` of a generator as it is now."""
    snapshot = take_snapshot(name)
    return UNSEEDED if snapshot is None else snapshot.digest()


def holds_random_query(values: Iterable[Any]) -> bool:
    """Return whether any value is a Polars expression or lazy query that uses random numbers."""
    for value in values:
        if derives_from(type(value), "polars:Expr"):
            if _has_random_operation(plan=str(value)):
                return True
        elif derives_from(type(value), "polars:LazyFrame") and _may_be_random_query(value):
            return True
    return False


def _may_be_random_query(lazy_frame: Any) -> bool:
    try:
        plan = lazy_frame.explain(optimized=False)
    except sys.modules["polars"].exceptions.PolarsError:  # It cannot be planned alone.
        return True
    return _has_random_operation(plan)


def _has_random_operation(plan: str) -> bool:
    """Return whether the text of a Polars query has an operation such as ``sample``.

    The text is all that we have, since Polars does not reveal its generator's state.
    """
    random_operations = OPAQUE_GENERATORS["polars"].samplers
    return bool(re.search("|".join(random_operations), plan, re.IGNORECASE))


def restore(name: str, packed: bytes) -> None:
    """Put a generator into a seeded state from `Snapshot.pack`. An invalid state is ignored."""
    with suppress(KeyError, ImportError, struct.error, ValueError, RuntimeError):
        restore_state = _GENERATORS[name].restore
        if restore_state is not None:
            restore_state(import_module(name), packed)


@cache
def _ctypes() -> Any:
    return import_module("ctypes")  # not at the top, since most programs never need it


def _snapshot_faker(module: Any) -> Snapshot:
    """Return the state of the generator that all instances of Faker share."""
    snapshot = _snapshot_of_python_state(module.random.getstate())
    has_seed = module.Generator._global_seed not in (None, module.Sentinel)
    return Snapshot(snapshot.state, snapshot.pack, is_seeded=lambda: has_seed)


def _restore_faker(module: Any, packed: bytes) -> None:
    if not _snapshot_faker(module).is_seeded():
        module.Generator.seed(0)  # `setstate` alone would not mark the generator as seeded.
    _restore_python(module.random, packed)


def _snapshot_python(random: Any) -> Snapshot:
    """Return the state of the generator in the module `random`."""
    # The module's functions are bound methods of one hidden `Random` object.
    generator = random.getstate.__self__
    if not issubclass(type(generator), _random.Random):  # the program has replaced `getstate`
        return _snapshot_of_python_state(random.getstate())

    # `getstate` is slow because it creates 625 numbers, and each miss needs it twice. So reuse its
    # last result while the generator's memory, and the number that `gauss` keeps, are unchanged.
    state_address = id(generator) + _HEADER_BYTES  # In CPython, `id` is the object's address.
    raw_state = _ctypes().string_at(state_address, _PYTHON_BYTES), generator.gauss_next
    state = _latest_python_state.get(raw_state)
    if state is None:
        state = random.getstate()
        _latest_python_state.clear()
        _latest_python_state[raw_state] = state
    return _snapshot_of_python_state(state)


def _snapshot_of_python_state(state: Any) -> Snapshot:
    _version, words_and_position, normal = state
    return Snapshot(
        state,
        pack=lambda: _TWISTER.pack(*words_and_position, normal is not None, normal or 0.0),
        is_seeded=lambda: seeds.is_seeded(state),
    )


def _restore_python(random: Any, packed: bytes) -> None:
    *words_and_position, has_normal, normal = _TWISTER.unpack(packed)
    random.setstate((3, tuple(words_and_position), normal if has_normal else None))


def _snapshot_numpy(random: Any) -> Snapshot:
    """Return the state of the generator in the module `numpy.random`."""
    bit_generator = random.get_bit_generator()
    if type(bit_generator) is not random.MT19937:
        # The program has installed another algorithm, which can be compared, but not restored.
        state = repr(random.get_state(legacy=False))
        return Snapshot(state, pack=lambda: b"", is_seeded=lambda: True)

    # Packing the state is slow, so reuse the bytes while the generator's memory is unchanged.
    memory = _ctypes().string_at(bit_generator.ctypes.state_address, _NUMPY_BYTES)
    packed = _latest_numpy_state.get(memory) or _pack_numpy(random, memory)
    is_seeded = partial(_is_numpy_seeded, bit_generator.seed_seq, packed)
    return Snapshot(packed, pack=lambda: packed, is_seeded=is_seeded)


def _is_numpy_seeded(seed_sequence: Any, packed: bytes) -> bool:
    """Return whether NumPy's state comes from a seed, or from a checkpoint with `set_state`."""
    if seed_sequence is None:  # `seed` discards the sequence from the operating system
        return True

    # `set_state` keeps that sequence, but the numbers no longer follow from it. After millions of
    # draws they do not seem to either, so also require that the program mentions the function.
    *words_and_position, _has_normal, _normal = _TWISTER.unpack(packed)
    has_left_sequence = _detector_for(seed_sequence).is_seeded((3, tuple(words_and_position), None))
    return has_left_sequence and _is_mentioned("set_state")


@lru_cache(1)
def _detector_for(seed_sequence: Any) -> seeds.SeedDetector:
    first = sys.modules["numpy.random"].MT19937(seed_sequence).state["state"]
    return seeds.SeedDetector((3, (*first["key"].tolist(), first["pos"]), None))


def _pack_numpy(random: Any, memory: bytes) -> bytes:
    """Return NumPy's state as bytes, and remember those for as long as ``memory`` is the same."""
    state = random.get_state(legacy=False)
    tail = _TWISTER_TAIL.pack(state["state"]["pos"], state["has_gauss"], state["gauss"])
    packed: bytes = state["state"]["key"].astype("<u4", copy=False).tobytes() + tail

    _latest_numpy_state.clear()
    if not state["has_gauss"]:  # Drawing a kept normal number would not change the memory.
        _latest_numpy_state[memory] = packed
    return packed


def _restore_numpy(random: Any, packed: bytes) -> None:
    *words, position, has_normal, normal = _TWISTER.unpack(packed)
    if position > seeds.WORDS:  # NumPy does not check this, and would read other memory.
        raise ValueError(f"no generator has the position {position}")

    random.seed(0)  # `set_state` alone would not mark the generator as seeded.
    random.set_state(("MT19937", words, position, has_normal, normal))
    _latest_numpy_state.clear()


def _snapshot_torch(torch: Any) -> Snapshot:
    state = torch.default_generator.get_state()
    # `Tensor.numpy` would need NumPy, and `Tensor.tolist` would make a list of 5,000 numbers.
    packed = _ctypes().string_at(state.data_ptr(), state.numel())
    is_seeded = torch.default_generator.initial_seed() < MAX_TORCH_SEED
    return Snapshot(packed, pack=lambda: packed, is_seeded=lambda: is_seeded)


def _restore_torch(torch: Any, packed: bytes) -> None:
    torch.default_generator.set_state(torch.frombuffer(bytearray(packed), dtype=torch.uint8))


def _snapshot_gpus(backend: Any) -> Snapshot:
    """Describe the generators of `torch.cuda` or `torch.xpu`, without initializing a device."""
    if backend.is_initialized():
        devices = backend.default_generators
        is_seeded = any(device.initial_seed() < MAX_TORCH_SEED for device in devices)
    else:
        devices = ()
        is_seeded = any(backend._lazy_seed_tracker.get_calls())  # seeds that wait for the device

    # A generator's offset counts its draws. Omitting unused ones makes initialization no change.
    state = [(each.initial_seed(), each.get_offset()) for each in devices if each.get_offset()]
    return Snapshot(state, pack=bytes, is_seeded=lambda: is_seeded)


def _snapshot_apple_gpu(backend: Any) -> Snapshot:
    """Describe the generator of `torch.mps`, which PyTorch exposes once the program seeds it."""
    device = backend._default_mps_generator
    if device is None:
        return Snapshot(None, pack=bytes, is_seeded=lambda: False)
    is_seeded = device.initial_seed() < MAX_TORCH_SEED
    return Snapshot(device.get_state().tolist(), pack=bytes, is_seeded=lambda: is_seeded)


def _snapshot_opaque(seeder: str, library: Any) -> Snapshot:
    """Describe an `OpaqueGenerator`, which counts as seeded if the program mentions its seeder."""
    return Snapshot(None, pack=bytes, is_seeded=partial(_is_mentioned, seeder))


def _is_mentioned(word: str) -> bool:
    loaded_code = (*map(id, list(sys.modules.values())), len(linecache.cache))
    return is_in_user_source(word, loaded_code)


@lru_cache(len(OPAQUE_GENERATORS) + 1)
def is_in_user_source(word: str, loaded_code: object) -> bool:
    """Search the user's modules and notebook cells. Another ``loaded_code`` repeats the search."""
    for module in list(sys.modules.values()):
        file = file_of(globals_in(module))
        if file and not is_in_library(file) and word.encode() in read_or_empty(file):
            return True

    # A notebook's cells have no files, but IPython keeps their lines for tracebacks.
    cells = [name for name in list(linecache.cache) if not is_in_library(name)]
    return any(word in line for cell in cells for line in linecache.getlines(cell))


class _Generator(NamedTuple):
    """The two operations on a generator. Each takes the generator's module."""

    take_snapshot: Callable[[Any], Snapshot]
    restore: Callable[[Any, bytes], None] | None = None


_GENERATORS = {
    "random": _Generator(_snapshot_python, _restore_python),
    "numpy.random": _Generator(_snapshot_numpy, _restore_numpy),
    "torch": _Generator(_snapshot_torch, _restore_torch),
    "faker.generator": _Generator(_snapshot_faker, _restore_faker),
    "torch.cuda": _Generator(_snapshot_gpus),
    "torch.xpu": _Generator(_snapshot_gpus),
    "torch.mps": _Generator(_snapshot_apple_gpu),
    **{
        name: _Generator(partial(_snapshot_opaque, generator.seeder))
        for name, generator in OPAQUE_GENERATORS.items()
    },
}
