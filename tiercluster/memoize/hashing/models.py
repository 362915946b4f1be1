"""Objects whose pickle changes with use, or hides what they depend on: the exceptions to `states`.

Only a type that many programs pass gets a place here. If leaving out some attributes is enough,
they belong in `bookkeeping` instead.
"""

from __future__ import annotations

import glob
import io
import json
import os
import re
import sys
import time
import weakref
from collections.abc import Callable, Iterable, Iterator
from copy import copy
from functools import cache, lru_cache
from importlib import import_module
from itertools import filterfalse
from pathlib import Path
from typing import Any, Final, NamedTuple

from tiercluster.memoize.code.bytecode import digest_of
from tiercluster.platforms.paths import os_path
from tiercluster.platforms.portable import system
from tiercluster.values.classes import (
    MAX_CLASSES,
    attributes,
    derives_from,
    module_of,
    package_of,
    with_attributes,
)
from tiercluster.values.digests import digest, remembered

from .bookkeeping import COLLECTING_HOOKS, class_and_base_names
from .cache_attributes import names_in_library
from .references import DataPath
from .states import State

MAX_WORDS: Final = 2**17  # of spaCy's vocabularies, whose usual flags are remembered

_MODULE = "torch.nn.modules.module:Module"
_TOKENIZER_SOURCES = (
    *("_vocab", "_merges"),
    *("vocab_file", "merges_file", "normalizer_file", "tokenizer_file"),
)
_WORD_FLAGS = range(64)  # spaCy numbers the other attributes of a word from there on
_IMAGE_HANDLES = ("fp", "_fp", "png", "map", "_decoder", "_im", "_exif")
# In Protocol Buffers, as ONNX writes it: the length of the name of a file with further weights.
_WEIGHTS_FILE = re.compile(rb"\n\x08location\x12([\x80-\xff]?[\x00-\x7f])")
_IMPORTED_AT = time.time()
# In MessagePack, as Polars writes it: the start of a pickle, and a path with its length.
_PICKLE = re.compile(rb"\x80[\x04\x05]\x95|\xcc\x80[\x04\x05]\xcc\x95")
_SOURCE = re.compile(rb"\x81\xa5inner(?:([\xa0-\xbf])|\xd9(.)|\xda(..))", re.S)


class _Unloaded(NamedTuple):
    """An image before its pixels were read. ``source``: the name of its file, or its content."""

    held: dict[str, Any]
    digest: bytes
    source: str | bytes


_unloaded: dict[int, _Unloaded] = {}  # by the image's id, for as long as that lives
_onnx_models = weakref.WeakKeyDictionary[Any, bytes]()  # their hashes, by the native session


def is_model(kind: type) -> bool:
    """Return whether this module has a special rule for reading the state of a class's objects."""
    return _reader(kind) is not None


@lru_cache(MAX_CLASSES)
def is_module(kind: type) -> bool:
    """Return whether a class derives from PyTorch's ``Module``."""
    return "torch" in sys.modules and derives_from(kind, _MODULE)


def torch_mode() -> list[Any]:
    """Return this thread's gradient and autocast settings, which affect PyTorch's results.

    They are part of the key. Otherwise a result computed under ``no_grad`` would be a hit during
    training, and cut the gradient.
    """
    torch: Any = sys.modules.get("torch")
    if not hasattr(getattr(torch, "amp", None), "is_autocast_available"):  # absent, or before 2.4
        return []
    known = filter(torch.amp.is_autocast_available, ("cpu", "cuda", "mps", "xpu"))
    devices = filter(torch.is_autocast_enabled, known)
    casts = [[device, str(torch.get_autocast_dtype(device))] for device in devices]
    return [torch.is_grad_enabled(), casts]


def model_state(value: Any) -> State | None:
    """Return an object's state by the special rule for its class, or None without such a rule.

    Raises:
        TypeError: The state cannot be read.
    """
    kind: type = type(value)
    return read(value) if (read := _reader(kind)) else None


@lru_cache(MAX_CLASSES)
def _reader(kind: type) -> Callable[[Any], State] | None:
    if package_of(kind) == "streamlit" and derives_from(kind, "collections.abc:Mapping"):
        return _session
    return next((_READERS[name] for name in class_and_base_names(kind) if name in _READERS), None)


def _without(held: dict[str, Any], *names: str) -> dict[str, Any]:
    return {name: held[name] for name in sorted(held) if name not in names}


def _module(module: Any) -> State:
    """Return the attributes of a module of PyTorch, without its many empty tables of hooks."""
    held = attributes(module)
    if hooks := held.get("_forward_hooks"):
        kept = (key for key in hooks if module_of(hooks[key]) not in COLLECTING_HOOKS)
        held["_forward_hooks"] = {key: hooks[key] for key in kept}
    names = held.keys() - filterfalse(held.get, _tables_of_module())
    return State({name: held[name] for name in sorted(names)})


@cache
def _tables_of_module() -> list[str]:
    bare = sys.modules["torch"].nn.Module()
    return [name for name, table in vars(bare).items() if isinstance(table, dict | set)]


def _sentence_model(model: Any) -> State:
    twin = with_attributes(type(model), attributes(model))
    getattr(twin, "similarity_fn_name", None)  # its first use sets some attributes
    return _module(twin)


def _dense(dense: Any) -> State:
    """Return the state of a sentence transformer's ``Dense``, without its mode, which use sets."""
    layers = dict(dense._modules)
    for name, layer in layers.items():
        if class_and_base_names(type(layer))[0] in ("torch.Linear", "torch.Tanh", "torch.Identity"):
            layers[name] = with_attributes(type(layer), _without(attributes(layer), "training"))
    return State(_module(dense).held | {"_modules": layers})


def _tokenizer(tokenizer: Any) -> State:
    """Return a tokenizer's state without truncation and padding, which each call sets anew."""
    held = _without(attributes(tokenizer))
    if not derives_from(type(held.get("_tokenizer")), "tokenizers:Tokenizer"):
        return State(held)
    text = held["_tokenizer"].to_str().encode()
    held["_tokenizer"] = remembered(
        lambda: [b"tokenizer", text],
        lambda: digest_of(_without(json.loads(text), "truncation", "padding")),
    )
    held["init_kwargs"] = _without(held["init_kwargs"], *_TOKENIZER_SOURCES)
    return State(_without(held, *_TOKENIZER_SOURCES))


def _bare_tokenizer(tokenizer: Any) -> State:
    return State(attributes(tokenizer), (tokenizer.to_str(), tokenizer.encode_special_tokens))


def _tree(tree: Any) -> State:
    """Return a scikit-learn tree's state without its integers: query counts and derived sizes."""
    return State({}, tuple(part for part in tree.__getstate__() if type(part) is not int))


def _spatial_tree(tree: Any) -> State:
    """Return a SciPy tree's state without its nodes, which are derived and hold addresses."""
    return State(attributes(tree), tuple(tree.__getstate__()[1:]))


def with_sorted_indices(matrix: Any) -> Any:
    """Return a sparse matrix with sorted indices, copying the matrix if necessary.

    SciPy sorts a compressed matrix in place even for ``max`` or ``astype``. This function changes
    nothing in the given matrix, not even the flag that says whether it is sorted.
    """
    if matrix.format not in ("csr", "csc") or copy(matrix).has_sorted_indices:
        return matrix
    twin = copy(matrix)
    twin.data = matrix.data.copy()
    twin.indices = matrix.indices.copy()
    twin.sort_indices()
    return twin


def _dtype(dtype: Any) -> State:
    """Return the defining attributes of a pandas dtype. The others are caches that use fills."""
    return State({}, (repr(dtype), *(getattr(dtype, name) for name in dtype._metadata)))


def _fragment(fragment: Any) -> State:
    """Return the state of a Parquet fragment, with its lazily read row groups as a cache."""
    *others, row_groups = fragment.__reduce__()[1]
    return State({"_cached_row_groups": row_groups}, tuple(others))


def _session(mapping: Any) -> State:
    """Return the items of a Streamlit session proxy, sorted because their order is unstable."""
    read = mapping.get_all if hasattr(type(mapping), "get_all") else mapping.__getitem__
    return State({}, tuple((name, read(name)) for name in sorted(mapping)))


# --- spaCy ----------------------------------------------------------------------------------------


def _vocabulary(vocab: Any) -> State:
    """Return a vocabulary's rules and vectors, without the words that it has merely come across.

    A word counts if its flags do not follow from the rules, as after ``is_stop = True``.
    """
    getters = vocab.lex_attr_getters
    rules = {rule for rule in getters.items() if rule[0] in _WORD_FLAGS}
    fixed = frozenset(rule for rule in rules if package_of(rule[1]) == "spacy")
    others = rules - fixed  # such as the `partial` that holds the stop words
    edited = sorted(
        (word.text, word.flags)
        for word in vocab
        if word.flags != _remembered_flags(word.text, fixed) | _flags(word.text, others)
    )
    return State({}, (getters, edited, vocab.vectors, vocab.lookups, vocab.get_noun_chunks))


def _flags(text: str, rules: Iterable[tuple[int, Callable[[str], bool]]]) -> int:
    return sum(1 << flag for flag, applies in rules if applies(text))


_remembered_flags = lru_cache(MAX_WORDS)(_flags)


def _word_vectors(vectors: Any) -> State:
    settings = vectors.to_bytes(exclude=["strings", "vectors"])
    return State(attributes(vectors), (settings, vectors.data))


def _parser_moves(moves: Any) -> State:
    return State(attributes(moves), (moves.to_bytes(exclude=["strings"]),))


# --- ONNX Runtime ---------------------------------------------------------------------------------


def _onnx_session(session: Any) -> State:
    """Return a session's model, providers and options, and what the program has added to it."""
    if session._sess not in _onnx_models:
        _onnx_models[session._sess] = digest(_onnx_model(session))
    kind: type = type(session)
    added = _without(attributes(session), *names_in_library(kind))
    level = int(session.get_session_options().graph_optimization_level)
    providers = session.get_providers(), session.get_provider_options()
    return State(added, (_onnx_models[session._sess], level, *providers))


def _onnx_model(session: Any) -> Iterator[bytes]:
    """Yield the hashes of a session's model, and of the files of weights that the model names."""
    path = Path(session._model_path or "")
    model = session._model_bytes or path.read_bytes()
    yield digest([model]) if session._model_bytes else _as_loaded(path)
    for name in sorted(set(map(_weights_file, _WEIGHTS_FILE.finditer(model)))):
        yield _as_loaded(path.parent / name)


def _weights_file(found: re.Match[bytes]) -> str:
    size = sum((byte & 0x7F) << 7 * at for at, byte in enumerate(found[1]))
    return os.fsdecode(found.string[found.end() : found.end() + size])


def _as_loaded(path: Path) -> bytes:
    """Hash a file that native code has loaded at an unknown time.

    If the file was written while this process ran, another version may have been loaded. The result
    is then random, so that no other session shares it.
    """
    with path.open("rb") as file:
        content = digest(iter(file.read1, b""))
    return content if path.stat().st_mtime < _IMPORTED_AT else os.urandom(len(content))


# --- Polars ---------------------------------------------------------------------------------------


def _expression(expression: Any) -> State:
    return State({}, (_without_functions(expression.meta.serialize()),))


def _without_functions(data: bytes) -> bytes:
    if _PICKLE.search(data):
        raise TypeError("the Python function in a polars expression cannot be inspected")
    return data


def _lazy_frame(frame: Any) -> State:
    """Return a LazyFrame's query plan and scanned files. Raise TypeError for an unknown plan."""
    plan = _without_functions(frame.serialize())
    scans = plan.count(b"\xa7sources\x81\xa5Paths")
    sources = list(map(_source, _SOURCE.finditer(plan)))
    is_understood = plan.count(b"\xa4Scan") == scans <= len(sources)
    if not is_understood or not (scans or b"DataFrameScan" in plan):
        raise TypeError("the sources of this LazyFrame cannot be inspected; collect() it")
    if any("://" in source for source in sources):
        raise TypeError("this LazyFrame scans a URL, which cannot be checked")
    paths = [
        path for source in sources for path in (source, *sorted(glob.glob(source, recursive=True)))
    ]
    held = {name: value for name, value in attributes(frame).items() if name != "_ldf"}
    return State(held, (plan, digest_of(paths)), paths=tuple(map(DataPath, dict.fromkeys(paths))))


def _source(found: re.Match[bytes]) -> str:
    size = found[1][0] - 0xA0 if found[1] else int.from_bytes(found[2] or found[3])
    return os_path.expanduser(os.fsdecode(found.string[found.end() : found.end() + size]))


# --- images ---------------------------------------------------------------------------------------


def _image_file(image: Any) -> State:
    """Return the state of an image that was opened from a file, without loading its pixels.

    Loading would change what ``draft`` and ``thumbnail`` do. A loaded image keeps the same state
    for as long as it equals the content of its file.
    """
    if getattr(image, "is_animated", False):
        raise TypeError("the image has several frames; pass its Path, or a copy() of each frame")
    exif = {"_exif": None if image._exif is None else image._exif.tobytes()}
    held = _without(attributes(image), *_IMAGE_HANDLES)
    held["filename"] = os.fsencode(image.filename)  # as text, it would have the file hashed, too
    if image._im is None:
        earlier = _remember(image, held)
    elif id(image) in _unloaded and _is_as_in_file(image, _unloaded[id(image)]):
        earlier = _unloaded[id(image)]
    else:
        return State(held | exif, (image.copy(),))
    return State(earlier.held | exif, (earlier.digest,))


def _remember(image: Any, held: dict[str, Any]) -> _Unloaded:
    content = _file_content(image.fp)
    if id(image) not in _unloaded:
        weakref.finalize(image, _unloaded.pop, id(image), None)
    copies = {id(value): copy(value) for value in held.values()}  # loading changes some in place
    copied = {name: copies[id(value)] for name, value in held.items()}
    _unloaded[id(image)] = _Unloaded(copied, digest([content]), image.filename or content)
    return _Unloaded(held, *_unloaded[id(image)][1:])


def _is_as_in_file(image: Any, earlier: _Unloaded) -> bool:
    source = earlier.source
    try:
        content = source if isinstance(source, bytes) else Path(source).read_bytes()
    except OSError:
        return False
    if digest([content]) != earlier.digest:
        return False
    with import_module("PIL.Image").open(io.BytesIO(content)) as twin:
        twin.load()
        return bool(twin == image) and _public(attributes(twin)) == _public(attributes(image))


def _public(held: dict[str, Any]) -> set[str]:
    return {name for name in held if not name.startswith("_") and name != "is_animated"}


def _file_content(file: Any) -> bytes:
    if file is None:
        raise TypeError("the file of the image was closed before its load()")
    # Other threads may be using the file, so its position stays where it is, if possible.
    if type(file) is io.BytesIO:
        return file.getvalue()
    if type(getattr(file, "raw", file)) is io.FileIO:
        return system.pread(file.fileno(), os.fstat(file.fileno()).st_size, 0)
    position = file.tell()
    try:
        file.seek(0)
        return bytes(file.read())
    finally:
        file.seek(position)


_READERS: dict[str, Callable[[Any], State]] = {
    "torch.Module": _module,
    "sentence_transformers.SentenceTransformer": _sentence_model,
    "sentence_transformers.SparseEncoder": _sentence_model,
    "sentence_transformers.Dense": _dense,
    "spacy.Vocab": _vocabulary,
    "spacy.Vectors": _word_vectors,
    "spacy.TransitionSystem": _parser_moves,
    "onnxruntime.InferenceSession": _onnx_session,
    "transformers.PreTrainedTokenizerBase": _tokenizer,
    "tokenizers.Tokenizer": _bare_tokenizer,
    "sklearn.KDTree": _tree,
    "sklearn.BallTree": _tree,
    "scipy.cKDTree": _spatial_tree,
    "pandas.ExtensionDtype": _dtype,
    "pyarrow.ParquetFileFragment": _fragment,
    "polars.Expr": _expression,
    "polars.LazyFrame": _lazy_frame,
    "PIL.ImageFile": _image_file,
}
