"""Reads the state of library objects, such as ML models, whose pickles are unsuitable for hashing.

These pickles change with use, or hide what the object depends on. Only a type that many programs
pass gets a place here. If leaving out some attributes is enough, they belong in `bookkeeping`.
"""

from __future__ import annotations

import glob
import io
import json
import os
import re
import sys
import weakref
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from copy import copy
from functools import cache, lru_cache
from importlib import import_module
from pathlib import Path
from typing import Any, Final, NamedTuple

from tiercluster.common.clock import IMPORTED_AT_NS
from tiercluster.common.patterns import lazy_pattern
from tiercluster.memoize.code.digests import digest_of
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

MAX_WORDS: Final = 2**17  # the most spaCy words whose default flags are remembered

_TORCH_MODULE = "torch.nn.modules.module:Module"
_AUTOCAST_DEVICES = ("cpu", "cuda", "mps", "xpu")
_MODELESS_LAYERS = ("torch.Linear", "torch.Tanh", "torch.Identity")  # they ignore ``training``
# What a tokenizer was built from. Its serialized form covers the same data.
_TOKENIZER_SOURCES = (
    "_vocab",
    "_merges",
    "vocab_file",
    "merges_file",
    "normalizer_file",
    "tokenizer_file",
)
_WORD_FLAG_IDS = range(64)  # spaCy numbers the other attributes of a word from there on
_IMAGE_INTERNALS = ("fp", "_fp", "png", "map", "_decoder", "_im", "_exif")
_TIFF_TAG_TABLES = ("tag_v2", "tag", "ifd")

# In Protocol Buffers, as ONNX writes it: the length of the name of a file with further weights.
_WEIGHTS_FILE = lazy_pattern(rb"\n\x08location\x12([\x80-\xff]?[\x00-\x7f])")
# In MessagePack, as Polars writes it: the start of a pickle, and the length of a scanned path.
_EMBEDDED_PICKLE = lazy_pattern(rb"\x80[\x04\x05]\x95|\xcc\x80[\x04\x05]\xcc\x95")
_SCANNED_PATH = lazy_pattern(rb"\x81\xa5inner(?:([\xa0-\xbf])|\xd9(.)|\xda(..))", re.S)
# In MessagePack, \xa4 starts a string of 4 bytes, and \x81 starts a map with one entry.
_SCAN_NODE = b"\xa4Scan"
_SCAN_OF_PATHS = b"\xa7sources\x81\xa5Paths"  # {"sources": {"Paths": ...}}


class _UnloadedImage(NamedTuple):
    """A Pillow image as it was before its pixels were read.

    Attributes:
        attrs: Its attributes at that time.
        file_digest: The hash of its file's content.
        source: The name of its file, or the content if the file has no name.
    """

    attrs: dict[str, Any]
    file_digest: bytes
    source: str | bytes


_unloaded_images: dict[int, _UnloadedImage] = {}  # by the image's id, for as long as that lives
_onnx_model_digests = weakref.WeakKeyDictionary[Any, bytes]()  # by the native session


def is_model(cls: type) -> bool:
    """Return whether this module has a special rule for reading the state of a class's objects."""
    return _find_state_reader(cls) is not None


def model_state(value: Any) -> State | None:
    """Return an object's state by the special rule for its class, or None without such a rule.

    Raises:
        TypeError: The state cannot be read.
    """
    cls: type = type(value)
    read_state = _find_state_reader(cls)
    return read_state(value) if read_state else None


@lru_cache(MAX_CLASSES)
def _find_state_reader(cls: type) -> Callable[[Any], State] | None:
    if package_of(cls) == "streamlit" and derives_from(cls, "collections.abc:Mapping"):
        return _streamlit_session_state

    for name in class_and_base_names(cls):
        if name in _STATE_READERS:
            return _STATE_READERS[name]
    return None


def _sorted_without(attrs: dict[str, Any], excluded: Collection[str] = ()) -> dict[str, Any]:
    return {name: attrs[name] for name in sorted(attrs) if name not in excluded}


# --- PyTorch and Hugging Face ---------------------------------------------------------------------


@lru_cache(MAX_CLASSES)
def is_torch_module(cls: type) -> bool:
    """Return whether a class derives from PyTorch's ``Module``."""
    return "torch" in sys.modules and derives_from(cls, _TORCH_MODULE)


def torch_mode() -> list[Any]:
    """Return this thread's gradient and autocast settings, which affect PyTorch's results.

    They are part of the key. Otherwise a result computed under ``no_grad`` would be a hit during
    training, and cut the gradient.
    """
    torch: Any = sys.modules.get("torch")
    amp: Any = getattr(torch, "amp", None)
    if not hasattr(amp, "is_autocast_available"):  # PyTorch is not imported, or older than 2.4
        return []

    autocast_dtypes = [
        [device, str(torch.get_autocast_dtype(device))]
        for device in _AUTOCAST_DEVICES
        if amp.is_autocast_available(device) and torch.is_autocast_enabled(device)
    ]
    return [torch.is_grad_enabled(), autocast_dtypes]


def _torch_module_state(module: Any) -> State:
    """Return the attributes of a PyTorch module, without its many empty tables of hooks."""
    attrs = attributes(module)
    hooks = attrs.get("_forward_hooks")
    if hooks:
        # transformers adds hooks at first use that only collect outputs.
        attrs["_forward_hooks"] = {
            key: hook for key, hook in hooks.items() if module_of(hook) not in COLLECTING_HOOKS
        }

    empty_tables = {name for name in _torch_table_names() if not attrs.get(name)}
    return State(_sorted_without(attrs, empty_tables))


@cache
def _torch_table_names() -> list[str]:
    """Return the names of the dicts and sets that every PyTorch module has."""
    bare_module = sys.modules["torch"].nn.Module()
    return [name for name, table in vars(bare_module).items() if isinstance(table, dict | set)]


def _sentence_model_state(model: Any) -> State:
    """Return the state of a sentence transformer as it will be after its first use."""
    shallow_copy = with_attributes(type(model), attributes(model))
    getattr(shallow_copy, "similarity_fn_name", None)  # reading this property sets some attributes
    return _torch_module_state(shallow_copy)


def _dense_layer_state(dense: Any) -> State:
    """Return the state of a sentence transformer's ``Dense``, without irrelevant training flags."""
    layers = dict(dense._modules)
    for name, layer in layers.items():
        class_name = class_and_base_names(type(layer))[0]
        if class_name in _MODELESS_LAYERS:
            attrs = _sorted_without(attributes(layer), ["training"])
            layers[name] = with_attributes(type(layer), attrs)
    return State(_torch_module_state(dense).attrs | {"_modules": layers})


def _tokenizer_state(tokenizer: Any) -> State:
    """Return a Hugging Face tokenizer's state, without the settings that each call overwrites.

    A "fast" tokenizer keeps most of its state in a native backend, which can be dumped as JSON.
    """
    attrs = attributes(tokenizer)
    backend: Any = attrs.get("_tokenizer")
    is_fast_tokenizer = derives_from(type(backend), "tokenizers:Tokenizer")
    if not is_fast_tokenizer:
        return State(_sorted_without(attrs))

    backend_digest = _hash_tokenizer_backend(backend)
    state = _sorted_without(attrs, _TOKENIZER_SOURCES)  # omit where it was loaded from
    state["_tokenizer"] = backend_digest
    state["init_kwargs"] = _sorted_without(attrs["init_kwargs"], _TOKENIZER_SOURCES)
    return State(state)


def _hash_tokenizer_backend(backend: Any) -> bytes:
    """Hash a native tokenizer's JSON, without the settings that each call overwrites."""
    serialized = backend.to_str().encode()

    def parse_and_hash() -> bytes:
        return digest_of(_sorted_without(json.loads(serialized), ["truncation", "padding"]))

    # Parsing the JSON is slow, so the hash is memoized.
    return remembered(lambda: [b"tokenizer", serialized], parse_and_hash)


def _bare_tokenizer_state(tokenizer: Any) -> State:
    extras = (tokenizer.to_str(), tokenizer.encode_special_tokens)
    return State(attributes(tokenizer), extras)


# --- scikit-learn, SciPy, pandas, Arrow and Streamlit ---------------------------------------------


def _sklearn_tree_state(tree: Any) -> State:
    """Return a scikit-learn tree's state without its integers: query counts and derived sizes."""
    return State({}, extras=tuple(part for part in tree.__getstate__() if type(part) is not int))


def _scipy_tree_state(tree: Any) -> State:
    """Return a SciPy tree's state without its nodes, which are derived and hold addresses."""
    _nodes, *other_parts = tree.__getstate__()
    return State(attributes(tree), extras=tuple(other_parts))


def with_sorted_indices(matrix: Any) -> Any:
    """Return a sparse matrix with sorted indices, copying the matrix if necessary.

    SciPy sorts a compressed matrix in place even for ``max`` or ``astype``. This function changes
    nothing in the given matrix, not even the flag that says whether it is sorted.
    """
    # Reading ``has_sorted_indices`` would set that flag, so it is read from a shallow copy.
    if matrix.format not in ("csr", "csc") or copy(matrix).has_sorted_indices:
        return matrix

    sorted_matrix = copy(matrix)
    sorted_matrix.data = matrix.data.copy()
    sorted_matrix.indices = matrix.indices.copy()
    sorted_matrix.sort_indices()
    return sorted_matrix


def _pandas_dtype_state(dtype: Any) -> State:
    """Return the defining attributes of a pandas dtype. The others are caches that use fills."""
    defining_values = [getattr(dtype, name) for name in dtype._metadata]
    return State({}, extras=(repr(dtype), *defining_values))


def _parquet_fragment_state(fragment: Any) -> State:
    """Return the state of a Parquet fragment, with its lazily read row groups as a cache."""
    *other_arguments, row_groups = fragment.__reduce__()[1]
    return State({"_cached_row_groups": row_groups}, extras=tuple(other_arguments))


def _streamlit_session_state(mapping: Any) -> State:
    """Return the items of a Streamlit session proxy, sorted because their order is unstable."""
    read = mapping.get_all if hasattr(type(mapping), "get_all") else mapping.__getitem__
    return State({}, extras=tuple((name, read(name)) for name in sorted(mapping)))


# --- spaCy ----------------------------------------------------------------------------------------

_FlagRule = tuple[int, Callable[[str], bool]]  # a flag's bit number, and the test that sets it


def _vocabulary_state(vocab: Any) -> State:
    """Return the state to hash for a spaCy vocabulary: its rules, vectors and edited words.

    A vocabulary grows with each text that it sees, which must not change its hash. So the words
    that the program has not edited are left out.
    """
    getters = vocab.lex_attr_getters

    # Each flag, such as IS_STOP, has a function that computes it for a word. spaCy's own always
    # give the same answer. Others, such as the one that holds the stop words, may change.
    rules = {(flag, applies) for flag, applies in getters.items() if flag in _WORD_FLAG_IDS}
    fixed_rules = frozenset(
        (flag, applies) for flag, applies in rules if package_of(applies) == "spacy"
    )
    other_rules = rules - fixed_rules

    # Find the words that were edited, as with ``word.is_stop = True``.
    edited_words = []
    for word in vocab:
        default_flags = _memoized_flags(word.text, fixed_rules) | _flags(word.text, other_rules)
        if word.flags != default_flags:
            edited_words.append((word.text, word.flags))
    edited_words = sorted(edited_words)

    extras = (getters, edited_words, vocab.vectors, vocab.lookups, vocab.get_noun_chunks)
    return State({}, extras)


def _flags(text: str, rules: Iterable[_FlagRule]) -> int:
    return sum(1 << flag for flag, applies in rules if applies(text))


_memoized_flags = lru_cache(MAX_WORDS)(_flags)


def _word_vectors_state(vectors: Any) -> State:
    settings = vectors.to_bytes(exclude=["strings", "vectors"])
    return State(attributes(vectors), extras=(settings, vectors.data))


def _parser_moves_state(moves: Any) -> State:
    return State(attributes(moves), extras=(moves.to_bytes(exclude=["strings"]),))


# --- ONNX Runtime ---------------------------------------------------------------------------------


def _onnx_session_state(session: Any) -> State:
    """Return the state to hash for an ONNX Runtime session: its model, providers and options.

    Attributes that the program has added to the session are included too.
    """
    # The model's files are read only once for each session.
    native_session = session._sess
    if native_session not in _onnx_model_digests:
        _onnx_model_digests[native_session] = digest(_onnx_file_digests(session))
    model_digest = _onnx_model_digests[native_session]

    cls: type = type(session)
    added_by_program = _sorted_without(attributes(session), names_in_library(cls))
    extras = (
        model_digest,
        int(session.get_session_options().graph_optimization_level),
        session.get_providers(),
        session.get_provider_options(),
    )
    return State(added_by_program, extras)


def _onnx_file_digests(session: Any) -> Iterator[bytes]:
    """Yield the hash of an ONNX session's model, and of each file of weights that it names."""
    model_path = Path(session._model_path or "")
    if session._model_bytes:
        model = session._model_bytes
        yield digest([model])
    else:
        model = model_path.read_bytes()
        yield _hash_loaded_file(model_path)

    weights_files = {_weights_file_name(match) for match in _WEIGHTS_FILE().finditer(model)}
    for name in sorted(weights_files):
        yield _hash_loaded_file(model_path.parent / name)


def _weights_file_name(match: re.Match[bytes]) -> str:
    # The match ends with the name's length as a varint: 7 bits in each byte, the lowest first.
    length = sum((byte & 0x7F) << (7 * index) for index, byte in enumerate(match[1]))
    return _text_after(match, length)


def _text_after(match: re.Match[bytes], length: int) -> str:
    return os.fsdecode(match.string[match.end() : match.end() + length])


def _hash_loaded_file(path: Path) -> bytes:
    """Hash a file that native code has loaded at an unknown time.

    If the file was written while this process ran, another version may have been loaded. The result
    is then random, so that no other session shares it.
    """
    with path.open("rb") as file:
        file_digest = digest(iter(file.read1, b""))

    if path.stat().st_mtime_ns >= IMPORTED_AT_NS:
        return os.urandom(len(file_digest))
    return file_digest


# --- Polars ---------------------------------------------------------------------------------------


def _polars_expression_state(expression: Any) -> State:
    serialized = expression.meta.serialize()
    _refuse_python_functions(serialized)
    return State({}, extras=(serialized,))


def _refuse_python_functions(serialized: bytes) -> None:
    if _EMBEDDED_PICKLE().search(serialized):
        raise TypeError("the Python function in a polars expression cannot be inspected")


def _lazy_frame_state(frame: Any) -> State:
    """Return a Polars LazyFrame's query plan, and the paths of the files that it will read."""
    plan = frame.serialize()
    _refuse_python_functions(plan)

    # List each path or glob pattern, followed by the paths that match it.
    paths = []
    for source in _scanned_sources(plan):
        paths.append(source)
        paths += sorted(glob.glob(source, recursive=True))

    # The plan replaces the native object in ``_ldf``.
    attrs = {name: value for name, value in attributes(frame).items() if name != "_ldf"}
    data_paths = tuple(DataPath(path) for path in dict.fromkeys(paths))
    return State(attrs, extras=(plan, digest_of(paths)), paths=data_paths)


def _scanned_sources(plan: bytes) -> list[str]:
    """Return the paths and glob patterns that a serialized Polars query plan reads.

    Raises:
        TypeError: The plan reads something other than local files and in-memory frames.
    """
    sources = [_scanned_path(match) for match in _SCANNED_PATH().finditer(plan)]

    # The format is undocumented, so refuse any plan that does not look as expected.
    scan_count = plan.count(_SCAN_NODE)
    file_scan_count = plan.count(_SCAN_OF_PATHS)
    has_path_for_each_scan = scan_count == file_scan_count and len(sources) >= file_scan_count
    has_known_input = file_scan_count > 0 or b"DataFrameScan" in plan
    if not (has_path_for_each_scan and has_known_input):
        raise TypeError("the sources of this LazyFrame cannot be inspected; collect() it")
    if any("://" in source for source in sources):
        raise TypeError("this LazyFrame scans a URL, which cannot be checked for changes")
    return sources


def _scanned_path(match: re.Match[bytes]) -> str:
    # MessagePack adds a short string's length to its type byte, and otherwise puts it after that.
    type_byte, one_byte_length, two_byte_length = match.groups()
    if type_byte:
        length = type_byte[0] - 0xA0
    else:
        length = int.from_bytes(one_byte_length or two_byte_length)
    return os_path.expanduser(_text_after(match, length))


# --- Pillow ---------------------------------------------------------------------------------------


def _image_file_state(image: Any) -> State:
    """Return the state to hash for a Pillow image that was opened from a file.

    Pillow loads pixels on first use. Hashing must not load them, because that would change what
    ``draft`` and ``thumbnail`` do. So an unloaded image is hashed by its file. It keeps that hash
    after the program loads it, as long as neither the pixels nor the file change.
    """
    if getattr(image, "is_animated", False):
        raise TypeError("the image has several frames; pass its Path, or a copy() of each frame")

    exif = {"_exif": None if image._exif is None else image._exif.tobytes()}
    attrs = _image_attributes(image)

    are_pixels_loaded = image._im is not None
    if not are_pixels_loaded:  # hash the file
        file_digest = _remember_unloaded(image, attrs).file_digest
        return State(attrs | exif, extras=(file_digest,))

    before_loading = _unloaded_images.get(id(image))
    if before_loading is not None and _still_matches_file(image, before_loading):
        # Loading is the only change, so keep the earlier hash.
        return State(before_loading.attrs | exif, extras=(before_loading.file_digest,))

    return State(attrs | exif, extras=(image.copy(),))  # a copy is hashed by its pixels


def _image_attributes(image: Any) -> dict[str, Any]:
    """Return the attributes of a Pillow image, in the form in which they are hashed."""
    attrs = _sorted_without(attributes(image), _IMAGE_INTERNALS)

    # Hash the name as bytes, since a str that names a file would make that file an input too.
    attrs["filename"] = os.fsencode(image.filename)

    # Hash only the contents of a TIFF's tables of tags, since Pillow numbers each table.
    for name in attrs.keys() & _TIFF_TAG_TABLES:
        if isinstance(attrs[name], Mapping):
            attrs[name] = sorted(attrs[name].items())
    return attrs


def _remember_unloaded(image: Any, attrs: dict[str, Any]) -> _UnloadedImage:
    """Take a snapshot of a Pillow image whose pixels are not loaded yet.

    The snapshot is kept while the image lives, so that loading the pixels need not change its hash.
    """
    content = _read_whole_file(image.fp)
    if id(image) not in _unloaded_images:
        weakref.finalize(image, _unloaded_images.pop, id(image), None)

    snapshot = _UnloadedImage(
        attrs=_copy_values(attrs),  # loading changes some of them in place
        file_digest=digest([content]),
        source=image.filename or content,
    )
    _unloaded_images[id(image)] = snapshot
    return snapshot


def _copy_values(attrs: dict[str, Any]) -> dict[str, Any]:
    """Make a shallow copy of each attribute. Two that hold the same object share one copy.

    That matters because the hash tells a shared object from two equal ones.
    """
    copies_by_id = {id(value): copy(value) for value in attrs.values()}
    return {name: copies_by_id[id(value)] for name, value in attrs.items()}


def _still_matches_file(image: Any, unloaded: _UnloadedImage) -> bool:
    """Return whether neither a loaded image nor its file has changed since it was opened."""
    source = unloaded.source
    try:
        content = source if isinstance(source, bytes) else Path(source).read_bytes()
    except OSError:
        return False
    if digest([content]) != unloaded.file_digest:
        return False

    # Loading the file again must give the same pixels and attribute names.
    with import_module("PIL.Image").open(io.BytesIO(content)) as reopened:
        reopened.load()
        return bool(reopened == image) and _public_names(reopened) == _public_names(image)


def _public_names(image: Any) -> set[str]:
    names = {name for name in attributes(image) if not name.startswith("_")}
    return names - {"is_animated"}  # hashing may have cached this one


def _read_whole_file(file: Any) -> bytes:
    """Return the content of an image's open file, and leave the file's position unchanged."""
    if file is None:
        raise TypeError("the image's file was closed before load() was called")

    # Other threads may be using the file, so avoid seeking if possible.
    if type(file) is io.BytesIO:
        return file.getvalue()
    if type(getattr(file, "raw", file)) is io.FileIO:
        size = os.fstat(file.fileno()).st_size
        return system.pread(file.fileno(), size, 0)

    position = file.tell()
    try:
        file.seek(0)
        return bytes(file.read())
    finally:
        file.seek(position)


_STATE_READERS: dict[str, Callable[[Any], State]] = {
    "torch.Module": _torch_module_state,
    "sentence_transformers.SentenceTransformer": _sentence_model_state,
    "sentence_transformers.SparseEncoder": _sentence_model_state,
    "sentence_transformers.Dense": _dense_layer_state,
    "spacy.Vocab": _vocabulary_state,
    "spacy.Vectors": _word_vectors_state,
    "spacy.TransitionSystem": _parser_moves_state,
    "onnxruntime.InferenceSession": _onnx_session_state,
    "transformers.PreTrainedTokenizerBase": _tokenizer_state,
    "tokenizers.Tokenizer": _bare_tokenizer_state,
    "sklearn.KDTree": _sklearn_tree_state,
    "sklearn.BallTree": _sklearn_tree_state,
    "scipy.cKDTree": _scipy_tree_state,
    "pandas.ExtensionDtype": _pandas_dtype_state,
    "pyarrow.ParquetFileFragment": _parquet_fragment_state,
    "polars.Expr": _polars_expression_state,
    "polars.LazyFrame": _lazy_frame_state,
    "PIL.ImageFile": _image_file_state,
}
