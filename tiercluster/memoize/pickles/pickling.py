"""Pickles a cached function's result so that it comes back the same, or else refuses to pickle it.

A *reduction* is the tuple from ``__reduce__``: a constructor, its arguments, and the state. A
*loss* is an attribute or other data that a loaded copy would lack.

Left to itself, pickle silently drops whatever a class chooses not to keep. Here each object is
examined on its way into the pickle:

    a class or function of the user's --> by name, found as in the function's own script
    a sentinel -------------------------> by name, so that ``is`` still holds
    a registered type ------------------> by its parts
    an array or a table ----------------> refused if it is known that something would be lost
    an object whose class a global made > by that global, as ``units.Quantity``
    an object that pickles itself ------> refused if a copy lacks an attribute of the user's

A copy can have side effects, such as a second figure in pyplot. So a pickle is loaded as a test
only if it leaves out such an attribute. Stored pickles name the functions of the last section.
See docs/design/values.md#signed-pickles.
"""

from __future__ import annotations

import copyreg
import io
import pickle
import sys
import weakref
from collections import OrderedDict, defaultdict, deque
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from enum import Enum
from functools import cached_property, lru_cache, partial
from importlib import import_module
from itertools import chain
from operator import getitem
from pathlib import PurePath
from types import BuiltinFunctionType, FunctionType
from typing import Any, Final, NamedTuple

from tiercluster.memoize.code.bytecode import analyze
from tiercluster.memoize.code.origins import globals_in, is_user_code
from tiercluster.memoize.hashing.labels import Labels
from tiercluster.memoize.hashing.states import is_stdlib_class, reducer_of
from tiercluster.memoize.inputs.workers import REMOTE_EXECUTORS
from tiercluster.memoize.reach.variable_hasher import UnguardedHasher
from tiercluster.values import library_shapes, shape_registry
from tiercluster.values.allowed import code_objects_of
from tiercluster.values.classes import (
    MAX_CLASSES,
    SCRIPT,
    WouldBeLost,
    attributes,
    class_named,
    definitions,
    is_from_script,
    module_of,
    name_of,
    name_of_script,
    native_base,
    package_of,
    set_attributes,
    with_attributes,
)
from tiercluster.values.headroom import PickleFile, require_memory
from tiercluster.values.sections import Buffer
from tiercluster.values.serializers import stays_in_band

from .sentinels import SCALAR_TYPES, GlobalName, SentinelFinder, full_name, script_globals

PROTOCOL: Final = 5
MAX_STATE_DEPTH: Final = 4  # levels of containers searched for an object's attributes

_USE_DEFAULT: Final[Any] = NotImplemented  # tells pickle to handle an object in its usual way

_LEFT_OUT = "the pickle of {} leaves out its attribute {!r}"
_PICKLING_METHODS = ("__reduce_ex__", "__reduce__", "__getstate__", "__setstate__")
_NEW_ARGS_METHODS = ("__getnewargs__", "__getnewargs_ex__")
_BUILT_INS = (str, bytes, int, float, complex, tuple, list, dict, OrderedDict, defaultdict, deque)
# Pickle calls these to restore the contents of a built-in type.
_RESTORING_METHODS = ("__new__", "__setitem__", "append", "extend")
_REMOTE_HANDLES = ("Future", "ObjectRef", "ActorHandle", "Actor")
# Dataclasses, pydantic models and named tuples list their fields here.
_FIELD_LISTS = ("__dataclass_fields__", "__pydantic_fields__", "_fields")

# What ``__reduce__`` returns: a callable and its arguments, and optionally the state, the list
# items, the dict items, and a function that sets the state.
_Reduction = tuple[Any, ...]


class Dump(NamedTuple):
    """A pickle, and what it refers to.

    Attributes:
        arrays: The large buffers that are stored outside the stream.
        packages: The top-level packages of its classes and functions, and of their bases.
        texts: Its strings, paths and bytes, which may name files.
        objects: All that it holds, except numbers.
    """

    stream: bytes
    arrays: Sequence[Buffer]
    packages: set[str]
    texts: list[str | bytes]
    objects: Sequence[Any]


class _PossibleLoss(NamedTuple):
    """An object, and the attributes that its pickle leaves out, but that loading may rebuild."""

    item: Any
    attribute_names: Sequence[str]


def dump(value: Any, *, check_for_losses: bool) -> Dump:
    """Pickle a value. Exceptions from the value's own classes propagate.

    A class with its own pickling methods may silently drop attributes, so that a hit would return
    something different from a run. With ``check_for_losses``, that raises `WouldBeLost`.
    """
    file = PickleFile()
    buffers: list[list[Buffer]] = []  # the large arrays, which are kept outside the stream
    pickler = _LossCheckingPickler(file, buffers) if check_for_losses else _Pickler(file, buffers)
    file.watch(pickler)  # stops the pickler before memory runs out

    pickler.dump(value)
    pickler.append_expected_attributes()

    pickled_objects = pickler.pickled_objects()
    pickler.check_result(value, pickled_objects)

    result = Dump(
        stream=file.getvalue(),
        arrays=[array for [array] in buffers],  # the pickler wraps each one in a list
        packages=pickler.packages - {"tiercluster"},  # later releases can still load our pickles
        texts=_texts_among(pickled_objects, may_have_paths="pathlib" in pickler.packages),
        objects=pickled_objects,
    )

    # If a ``__getstate__`` has dropped an attribute, test whether loading the pickle rebuilds it.
    if pickler.possible_losses:
        _verify_by_loading(pickler, file, result.arrays)
    return result


def _texts_among(objects: Sequence[Any], may_have_paths: bool) -> list[str | bytes]:
    texts = [item for item in objects if type(item) is str or type(item) is bytes]
    if may_have_paths:
        texts += [str(item) for item in objects if issubclass(type(item), PurePath)]
    return texts


def _verify_by_loading(pickler: _Pickler, file: PickleFile, arrays: Sequence[Buffer]) -> None:
    """Load a test copy, and raise `WouldBeLost` if it lacks attributes that the pickle left out."""
    possible_losses = pickler.possible_losses
    originals = [loss.item for loss in possible_losses]
    copies = _load_copies(originals, pickler, file, arrays)

    for loss, copy in zip(possible_losses, copies, strict=True):
        for name in loss.attribute_names:
            if _hash_attribute(loss.item, name) != _hash_attribute(copy, name):
                raise WouldBeLost(_LEFT_OUT.format(type(loss.item).__qualname__, name))


def _load_copies(
    originals: list[Any], pickler: _Pickler, file: PickleFile, arrays: Sequence[Buffer]
) -> list[Any]:
    """Load the pickled value, and return the copies of some objects that lie anywhere inside it.

    To get hold of the copies, a list of the originals is appended as a third pickle. That list
    refers to the objects in the first pickle, so it loads as their copies.
    """
    pickler.dump(originals)
    stream = file.getvalue()

    # Loading needs room for a copy of the stream and for the objects in it, and for each array.
    require_memory(2 * len(stream) + sum(len(array) for array in arrays))

    buffers = (bytearray(array) for array in arrays)  # copies, so that the originals stay intact
    unpickler = pickle.Unpickler(io.BytesIO(stream), buffers=buffers)  # noqa: S301
    unpickler.load()  # skip the value
    unpickler.load()  # skip the expected attributes
    copies: list[Any] = unpickler.load()
    return copies


def _hash_attribute(item: Any, name: str) -> bytes | None:
    """Hash an attribute, skipping any unhashable parts. Return None if it does not exist."""
    attrs = attributes(item)
    if name not in attrs:
        return None
    hasher = UnguardedHasher(Labels(), hash_by={}, checkout="", is_strict=False)
    return hasher.digest(attrs[name])


def load(stream: bytes, arrays: Iterable[Buffer]) -> Any:
    """Unpickle a value. The caller must have verified the stream's signature.

    Exceptions from the value's own classes propagate.

    Raises:
        WouldBeLost: A class has not restored one of its attributes.
    """
    unpickler = pickle.Unpickler(io.BytesIO(stream), buffers=arrays)  # noqa: S301
    value = unpickler.load()

    # A second pickle lists the objects with custom pickling methods, and what those must restore.
    for item, expected_attributes in unpickler.load():
        restored = attributes(item)
        for name, expected in expected_attributes.items():
            if name not in restored or not _is_same(restored[name], expected):
                raise WouldBeLost(
                    f"unpickling {type(item).__qualname__} does not restore its attribute {name!r}"
                )
    return value


def _is_same(actual: Any, expected: Any) -> bool:
    """Return whether two values are identical, or are equal and of the same type."""
    if actual is expected:
        return True
    if type(actual) is not type(expected):
        return False
    if type(actual) is float:
        return repr(actual) == repr(expected)  # NaN equals nothing

    try:
        return bool(actual == expected)
    except TypeError, ValueError:  # comparing arrays does not give a single truth value
        return False


class _Pickler(pickle.Pickler):
    """A pickler that refers to the user's classes and functions by names valid in any process.

    Attributes:
        packages: The top-level packages of the classes and functions in the pickle.
        expected_attributes: Objects, each with the attributes that its class's own code must
            restore. These are plain tuples, because they are stored.
        possible_losses: The objects whose pickles leave out attributes.
    """

    def __init__(self, file: io.BytesIO, arrays: list[list[Buffer]]) -> None:
        super().__init__(file, PROTOCOL, buffer_callback=partial(stays_in_band, arrays))
        self._seen_classes: set[type] = set()
        self.packages: set[str] = set()
        self.expected_attributes: list[tuple[Any, dict[str, Any]]] = []
        self.possible_losses: list[_PossibleLoss] = []

    def append_expected_attributes(self) -> None:
        """Append a second pickle, with the attributes that `load` must find restored."""
        self.dump(self.expected_attributes.copy())

    def pickled_objects(self) -> list[Any]:
        """Return all objects that have been pickled so far, except numbers."""
        return [item for _index, item in self.memo.copy().values()]

    def reducer_override(self, item: Any) -> Any:
        """Return how to pickle an object, like ``__reduce__``, or else `_USE_DEFAULT`.

        Pickle calls this once for each object that is not a plain scalar or container.
        """
        cls: Any = type(item)
        if issubclass(cls, type):
            self.packages.update(_packages_of(item))
            return _reduce_class(item)
        if cls in (FunctionType, BuiltinFunctionType):
            self.packages.add(package_of(item))
            return _reduce_function(item)

        if cls not in self._seen_classes:
            self._seen_classes.add(cls)
            self._inspect_class(cls)
        return self._reduce_instance(item)

    def _inspect_class(self, cls: type) -> None:
        """Prepare for the first instance of a class."""
        self.packages.update(_packages_of(cls))

    def _reduce_instance(self, item: Any) -> Any:
        reducer = reducer_of(type(item))
        return reducer(item) if reducer else _USE_DEFAULT

    def check_result(self, value: Any, objects: Sequence[Any]) -> None:
        """Check the pickled value as a whole, given all objects in it. A hook for subclasses."""


class _LossCheckingPickler(_Pickler):
    """A pickler that raises `WouldBeLost` for a value that would not come back the same."""

    def __init__(self, file: io.BytesIO, arrays: list[list[Buffer]]) -> None:
        super().__init__(file, arrays)
        self._sentinels = SentinelFinder()
        self._plain_classes: set[type] = set()  # pickle keeps all the attributes of their objects
        self._generated_classes: dict[type, GlobalName] = {}  # such as ``units.Quantity``
        self._anonymous_object_ids: set[int] = set()  # of each ``object()`` that is not a global
        # The values that a library's ``__setstate__`` will be given, by id.
        self._restored_by_library: dict[int, Any] = {}

    def _inspect_class(self, cls: type) -> None:
        """Decide how to pickle a class's instances, when the first of them turns up.

        Raise `WouldBeLost` if they cannot be pickled safely.
        """
        super()._inspect_class(cls)
        self._sentinels.add_class(cls)

        # A class that a global object has created is stored by its dotted name. For example, pint's
        # ``units = UnitRegistry()`` creates the class ``units.Quantity``.
        generated_name = self._sentinels.find_generated_class(cls)
        if generated_name is not None:
            self._generated_classes[cls] = generated_name

        if shape_registry.registered_shape(cls) is not None:
            return  # the user has registered how to serialize this class

        _refuse_if_owns_resource(cls)

        # A future or the like is valid only while its job exists.
        if cls.__name__ in _REMOTE_HANDLES and package_of(cls) in REMOTE_EXECUTORS:
            raise WouldBeLost(
                f"it holds a {cls.__name__}, which will expire; return its value instead"
            )

        is_pure_python = native_base(cls) is object and cls is not object
        if is_pure_python and not _pickling_overrides(cls) and not _may_save_its_hash(cls):
            self._plain_classes.add(cls)

    def _reduce_instance(self, item: Any) -> Any:
        """Return a ``__reduce__`` tuple that pickles an object without a loss, or `_USE_DEFAULT`.

        Raises:
            WouldBeLost: The object cannot be pickled faithfully.
        """
        cls: Any = type(item)

        # Pickle a sentinel such as ``MISSING = object()`` by its name, so that ``is`` still holds.
        sentinel = self._sentinels.find_sentinel(item)
        if sentinel is not None:
            return _sentinel, (sentinel.module, sentinel.path, cls.__qualname__, attributes(item))

        if cls in self._plain_classes:  # pickle keeps all of their attributes
            return _USE_DEFAULT
        if cls is object:
            self._anonymous_object_ids.add(id(item))  # `check_result` may refuse it

        registration = shape_registry.registered_shape(cls)  # from `register_type`
        if registration is not None:
            return _of_parts, (cls, *registration.components(item))

        library_reduction = self._reduce_library_data(item)
        if library_reduction is not None:
            return library_reduction

        # Pickle could mishandle the instances of these classes.
        if cls in self._generated_classes:  # such as pint's ``units.Quantity``
            module, path = self._generated_classes[cls]
            return _of_made_class, (module, path, attributes(item))
        if _converts_its_contents(cls):  # such as a `dict` subclass with its own ``__setitem__``
            return _reduce_as_built_in(item)
        if _pickling_overrides(cls):  # such as ``__getstate__``, which may drop attributes
            reduction = self._reduce_with_own_methods(item)
            return _with_cause(item, reduction)
        if _may_save_its_hash(cls):
            _refuse_saved_hash(item)
        return _USE_DEFAULT

    def _reduce_library_data(self, item: Any) -> Any | None:
        """Return how to pickle an array or data frame that needs special care; None for the rest.

        Raises:
            WouldBeLost: The pickle that its library would write is known to lose data.
        """
        our_reduction = library_shapes.reduce_for_pickle(item)
        if our_reduction is not NotImplemented:  # we know a more faithful way than the library's
            return our_reduction

        # Do not check a data frame inside a library's object, such as a fitted model. The model's
        # ``__setstate__`` is responsible for restoring it.
        cls: type = type(item)
        is_inside_library_object = id(item) in self._restored_by_library
        if is_inside_library_object and library_shapes.library_name(cls):
            return _USE_DEFAULT

        library_shapes.check_no_known_loss(item)
        return None

    def check_result(self, value: Any, objects: Sequence[Any]) -> None:
        """Raise `WouldBeLost` if the user's data holds a plain ``object()`` that is not a global.

        Such an object equals only itself, so a loaded copy would not equal the user's original. One
        that occurs only inside a library's object is accepted, as that library's own concern.
        """
        if not self._anonymous_object_ids:
            return

        # The user's data is the result itself, and the attributes of the user's own objects.
        user_classes = {cls for cls in self._seen_classes if is_user_code(cls)}
        user_states = [attributes(item) for item in objects if type(item) in user_classes]
        user_data = [[value], *user_states]

        ids_outside_user_data = _ids_not_within(user_data, self._anonymous_object_ids)
        ids_in_user_data = self._anonymous_object_ids - ids_outside_user_data
        if ids_in_user_data:
            raise WouldBeLost(
                "it holds a plain object(), and a stored copy would not equal the original; define "
                "the object as a global, as in `MISSING = object()`, so that it is stored by name"
            )

    def _reduce_with_own_methods(self, item: Any) -> Any:
        """Pickle an object whose class defines methods such as ``__reduce__`` or ``__getstate__``.

        Those methods may drop attributes, so this also notes what has to be checked afterwards.
        """
        cls: Any = type(item)
        reducer = reducer_of(cls)
        reduction: Any = reducer(item) if reducer else item.__reduce_ex__(PROTOCOL)
        if isinstance(reduction, str) or issubclass(cls, Enum):
            return reduction  # loading will look up the original, so nothing can be lost

        # If the user has written the methods, check that they preserve the object's attributes.
        defining_classes = _pickling_overrides(cls).values()
        if any(is_user_code(defining_class) for defining_class in defining_classes):
            attrs = _attributes_to_preserve(item)
            omitted = _omitted_attributes(attrs, reduction)
            included = {name: value for name, value in attrs.items() if name not in omitted}

            self.expected_attributes.append((item, included))  # checked whenever it is loaded
            self._record_possible_loss(item, attrs, omitted)  # checked once, before it is stored
            return reduction

        return self._check_library_reduction(item, reduction)

    def _check_library_reduction(self, item: Any, reduction: _Reduction) -> _Reduction:
        """Check a tuple from a library's ``__reduce__``, and return the tuple to use.

        We trust a library with its own state, but it may drop attributes that the user has added.
        """
        cls: type = type(item)
        omitted = _omitted_attributes(attributes(item), reduction)

        # ``omitted`` can miss scalars: after ``model.version = 1``, any other 1 in the tuple makes
        # that attribute look saved. So a scalar counts as saved only if the state has its name.
        attrs = attributes(item)
        state = _state_dict_of(reduction)
        scalars_not_in_state = [
            name for name in attrs if type(attrs[name]) in SCALAR_TYPES and name not in state
        ]
        unsaved = [*scalars_not_in_state, *omitted]

        # After ``model.note = "first try"``, the library's ``__reduce__`` knows nothing of
        # ``note``. `dump` later loads a test copy, to see if such attributes come back.
        added_by_user = [name for name in unsaved if _is_added_by_user(cls, name, attrs[name])]
        self._record_possible_loss(item, attrs, added_by_user)

        # The values that a library's ``__setstate__`` gets are exempt from the check for losses.
        # For example, statsmodels sets attributes on the data frames in a model. Pickle drops
        # those, but statsmodels sets them again when the model is loaded.
        if "__setstate__" in _pickling_overrides(cls) and not is_user_code(cls):
            for value in state.values():
                self._restored_by_library[id(value)] = value

        if omitted:  # the class's own constructor may be needed to rebuild those attributes
            return reduction
        return _bypass_subclass_constructor(cls, reduction)

    def _record_possible_loss(self, item: Any, attrs: Mapping[str, Any], names: list[str]) -> None:
        """Have `dump` load a test copy, to see whether these omitted attributes come back."""
        for name in names:
            # Loading a copy could open a closed or writable file again, and so truncate it.
            value = attrs[name]
            if isinstance(value, io.IOBase) and (value.closed or value.writable()):
                raise WouldBeLost(_LEFT_OUT.format(type(item).__qualname__, name))

        if names:
            self.possible_losses.append(_PossibleLoss(item, names))


# --- subclasses of standard types -----------------------------------------------------------------


@lru_cache(MAX_CLASSES)
def _pickling_overrides(cls: type) -> Mapping[str, Any]:
    """Return the pickling methods that a class overrides, each with the class that defines it.

    A function that is registered with `copyreg` is listed under the name "copyreg".
    """
    overrides: dict[str, Any] = {}
    for base in reversed(cls.__mro__[:-1]):  # so that the nearest definition wins
        for method in _PICKLING_METHODS:
            if method in vars(base):
                overrides[method] = base

    if cls in copyreg.dispatch_table:
        overrides["copyreg"] = cls
    return overrides


def _bypass_subclass_constructor(cls: Any, reduction: _Reduction) -> _Reduction:
    """Change a ``__reduce__`` tuple, so that loading skips the constructor of a subclass.

    Take an exception whose ``__init__(self, code)`` passes ``f"error {code}"`` to its base class.
    Pickle would call that constructor with the finished message, and produce "error error 42". So
    the constructor of the standard base class is used instead. Other tuples are returned unchanged.
    """
    constructor, arguments, *remainder = reduction
    if constructor is not cls:
        return reduction

    base = _standard_base_that_pickles(cls)
    if base is None:
        return reduction

    has_same_constructor = cls.__init__ is base.__init__ and cls.__new__ is base.__new__
    if has_same_constructor:
        return reduction
    return (_made_as_base, (cls, base, *arguments), *remainder)


def _standard_base_that_pickles(cls: type) -> Any | None:
    """Return the base class from the standard library that handles the pickling of ``cls``.

    For a subclass of ValueError, that is ValueError. Return None if the class is pickled in the
    default way, or by a method from outside the standard library.
    """
    overrides = _pickling_overrides(cls)
    if "copyreg" in overrides:  # a registered function takes the place of ``__reduce__``
        return None

    defining_class = overrides.get("__reduce_ex__") or overrides.get("__reduce__")
    if defining_class is None or not is_stdlib_class(defining_class):
        return None

    # Of the defining class and the nearest built-in base, take the more specific one. A subclass of
    # ValueError gets ``__reduce__`` from BaseException, but must be constructed as a ValueError.
    built_in_base = native_base(cls)
    is_defining_class_more_specific = issubclass(defining_class, built_in_base)
    base = defining_class if is_defining_class_more_specific else built_in_base
    return base if is_stdlib_class(base) else None


@lru_cache(MAX_CLASSES)
def _converts_its_contents(cls: type) -> bool:
    """Return whether unpickling would convert the contents of a built-in's subclass again.

    Take a `str` subclass whose ``__new__`` adds the prefix "id-". Pickle would pass "id-7" to that
    method, and get "id-id-7". The same goes for a `dict` whose ``__setitem__`` converts values.
    """
    built_in = native_base(cls)
    if built_in not in _BUILT_INS or not is_user_code(cls):
        return False

    added_classes = [base for base in cls.__mro__ if base not in built_in.__mro__]
    added_names = {name for base in added_classes for name in vars(base)}
    has_pickling_method = not added_names.isdisjoint(_PICKLING_METHODS + _NEW_ARGS_METHODS)
    if has_pickling_method or cls in copyreg.dispatch_table:
        return False  # a class that customizes its pickling is trusted to handle the problem
    return not added_names.isdisjoint(_RESTORING_METHODS)


def _reduce_as_built_in(item: Any) -> _Reduction:
    """Return a ``__reduce__`` tuple that restores an object by its built-in base class's methods.

    Take a `dict` subclass whose ``__setitem__`` doubles each value. Pickle would restore the items
    through that method, and so double them again. The subclass's methods must be avoided.
    """
    cls: type = type(item)

    # Take the contents from the usual ``__reduce__`` tuple, whose last three items are optional.
    padded_reduction: Any = (*item.__reduce_ex__(PROTOCOL), None, None, None)
    _constructor, arguments, _state, list_items, dict_items = padded_reduction[:5]

    # The usual constructor, `copyreg.__newobj__`, takes the class first. Keep only the rest.
    starts_with_class = arguments[:1] == (cls,)
    if starts_with_class:
        arguments = arguments[1:]

    # Loading will call ``_made_as_base(*constructor_arguments)``, and then ``_fill(obj, state)``.
    # The items travel in that state, so that pickle has none to add by itself.
    constructor_arguments = (cls, native_base(cls), *arguments)
    state = (list(list_items or ()), list(dict_items or ()), attributes(item))
    no_list_items = None
    no_dict_items = None
    return _made_as_base, constructor_arguments, state, no_list_items, no_dict_items, _fill


# --- what a class leaves out ----------------------------------------------------------------------


def _refuse_if_owns_resource(cls: type) -> None:
    """Raise `WouldBeLost` if instances of a class may own a resource.

    A copy would close or delete what the original owns. A library is trusted to handle that, unless
    pickle would copy a file descriptor.
    """
    finalizing_class = next((base for base in cls.__mro__ if "__del__" in vars(base)), None)
    if finalizing_class is not None and is_user_code(finalizing_class):
        raise WouldBeLost(f"{cls.__qualname__} has a __del__ method, so it may own a resource")

    uses_default_pickling = native_base(cls) is object and not _pickling_overrides(cls)
    would_copy_descriptor = uses_default_pickling and "fileno" in definitions(cls)
    if cls is weakref.finalize or would_copy_descriptor:
        raise WouldBeLost("it holds an open file or another resource, which cannot be stored")


@lru_cache(MAX_CLASSES)
def _may_save_its_hash(cls: Any) -> bool:
    """Return whether a user's class may keep its hash in an attribute: ``self._hash = hash(x)``.

    Such a hash would be wrong in another process. This is only a guess from the class's code: one
    of its methods calls `hash`, and uses another name that contains the word "hash".
    """
    if not is_user_code(cls) or cls.__hash__ in (None, object.__hash__):
        return False

    for member in definitions(cls).values():
        for code in code_objects_of(member):
            words = {code.co_name, *code.co_names, *map(str, code.co_consts)} - {"hash", "__hash__"}
            if "hash" in code.co_names and any("hash" in word for word in words):
                return True
    return False


def _refuse_saved_hash(item: Any) -> None:
    """Raise `WouldBeLost` if an object keeps its own `hash`, which differs between processes."""
    attrs = attributes(item)
    if all(type(value) in (int, float, bool) for value in attrs.values()):
        return  # numbers have the same hashes everywhere

    for name, value in attrs.items():
        if "hash" in name and type(value) is int and value == hash(item):
            raise WouldBeLost(
                f"{type(item).__qualname__}.{name} holds a hash() that is valid only in this "
                "process; compute it in __hash__ instead"
            )


def _with_cause(item: Any, reduction: Any) -> Any:
    """Add an exception's ``__cause__``, which pickle would drop, to its ``__reduce__`` tuple."""
    cls: Any = type(item)
    if not issubclass(cls, BaseException) or item.__cause__ is None:
        return reduction

    # The usual ``__setstate__`` of exceptions assigns each item of the state as an attribute.
    constructor, arguments, *state = reduction
    has_plain_state = state in ([], [None]) or (len(state) == 1 and type(state[0]) is dict)
    if cls.__setstate__ is not BaseException.__setstate__ or not has_plain_state:
        raise WouldBeLost(_LEFT_OUT.format(cls.__qualname__, "__cause__"))
    return constructor, arguments, {**_state_dict_of(reduction), "__cause__": item.__cause__}


def _attributes_to_preserve(item: Any) -> dict[str, Any]:
    """Return the attributes that must survive pickling: all except those that only cache a value.

    A class's own ``__getstate__`` may drop such caches, since they can be computed again.
    """
    cls: Any = type(item)

    # An object with its own ``__hash__`` is meant to be immutable. So we assume that its private
    # attributes, unless they are declared fields, are derived from the others.
    is_hashed_by_value = cls.__hash__ not in (None, object.__hash__)

    preserved = {}
    for name, value in attributes(item).items():
        is_cached_property = isinstance(getattr(cls, name, None), cached_property)
        is_derived = is_hashed_by_value and name.startswith("_") and name not in _field_names(cls)
        if not is_cached_property and not is_derived:
            preserved[name] = value
    return preserved


def _state_dict_of(reduction: _Reduction) -> dict[Any, Any]:
    """Return the state in a ``__reduce__`` tuple, which is its third item; empty if not a dict."""
    if len(reduction) > 2 and type(reduction[2]) is dict:
        return reduction[2]
    return {}


def _omitted_attributes(attrs: Mapping[str, Any], reduction: _Reduction) -> list[str]:
    """Return the names of the attributes whose values are nowhere in a ``__reduce__`` tuple."""
    arguments_and_state = reduction[1:3]
    attribute_ids = {id(value) for value in attrs.values()}
    missing_ids = _ids_not_within([arguments_and_state], attribute_ids)
    return [name for name, value in attrs.items() if id(value) in missing_ids]


def _ids_not_within(containers: list[Any], ids: set[int]) -> set[int]:
    """Return the ids whose objects are not in the containers, nor in nested plain containers."""
    level = containers
    for _ in range(MAX_STATE_DEPTH):
        if not ids:
            break
        # Go one level deeper. Hot path: the containers may be large, so these loops run in C.
        level = list(chain.from_iterable(map(_items_of, level)))
        ids = ids.difference(map(id, level))
    return ids


def _items_of(container: Any) -> Iterable[Any]:
    if type(container) is dict:
        return container.values()
    return container if type(container) in (tuple, list) else ()


def _is_added_by_user(cls: type, name: str, value: Any) -> bool:
    """Return whether the user has put this attribute on an object that a library pickles.

    A library knows which of its own attributes it can leave out.
    """
    library_packages = _packages_of(cls) - {"builtins"}
    value_type = type(value)
    if package_of(value_type) in library_packages and not is_user_code(value_type):
        return False  # the value is one of the library's own objects
    return _is_user_attribute_name(cls, name)


@lru_cache(MAX_CLASSES)
def _is_user_attribute_name(cls: type, name: str) -> bool:
    """Guess whether the user has added an attribute, on an object whose class is from a library.

    An example is ``model.note = "first try"``. The library's pickle may silently drop that.
    """
    user_classes = [base for base in cls.__mro__ if is_user_code(base)]
    library_classes = [base for base in cls.__mro__ if base not in user_classes]

    # One of the user's ``__slots__`` only reserves room for a value, so it does not count here.
    if name in definitions(cls) and name not in _slots_of(user_classes):
        return False  # the class defines it, as it does a cached property
    if name.startswith("_") and not _any_function_assigns(map(vars, user_classes), name):
        return False  # a private name is the library's, unless the user's methods assign it

    # It is also the library's if a function in the library's classes or their modules assigns it.
    namespaces: list[Mapping[str, Any]] = [vars(base) for base in library_classes]
    namespaces += [globals_in(sys.modules.get(module_of(base))) for base in library_classes]
    return not _any_function_assigns(namespaces, name)


def _slots_of(classes: Iterable[type]) -> set[str]:
    return {slot for cls in classes for slot in vars(cls).get("__slots__", ())}


def _any_function_assigns(namespaces: Iterable[Mapping[str, Any]], attribute: str) -> bool:
    """Return whether a function in one of these classes or modules assigns such an attribute."""
    for namespace in namespaces:
        for member in list(namespace.values()):
            for code in code_objects_of(member):
                # The first test is much quicker than the analysis.
                if attribute in code.co_names and attribute in analyze(code).assigned:
                    return True
    return False


# --- classes and functions ------------------------------------------------------------------------


@lru_cache(MAX_CLASSES)
def _packages_of(cls: type) -> frozenset[str]:
    return frozenset(package_of(base) for base in cls.__mro__)


def _field_names(cls: type) -> list[str]:
    """Return the fields of a dataclass, a pydantic model or a named tuple; empty for others."""
    members = definitions(cls)
    names: list[str] = []
    for list_name in _FIELD_LISTS:
        fields: Any = members.get(list_name)
        if type(fields) in (dict, tuple):
            names += [str(name) for name in fields]
    return names


def _reduce_class(cls: type) -> Any:
    """Return a ``__reduce__`` tuple for a class, or `_USE_DEFAULT` to leave the class to pickle.

    Pickle stores a class by name, but its lookup is not good enough for the user's classes:

    - It looks for a script's class in ``__main__``, which in a worker is another program.
    - It refuses a class that a reload has replaced.
    - It does not notice if the fields of a dataclass have changed since the result was stored.
    """
    # Pydantic creates a class for ``Page[Item]``, which has no name to look up. Evaluate that
    # expression again when loading.
    generic = vars(cls).get("__pydantic_generic_metadata__")
    if generic and generic["origin"]:
        return getitem, (generic["origin"], generic["args"])

    if _is_left_to_pickle(cls):
        return _USE_DEFAULT

    # Loading will call `_class`, which looks the class up and compares its fields.
    return _class, (name_of(cls), _field_names(cls))


def _is_left_to_pickle(cls: type) -> bool:
    """Return whether pickle's own way to find a class by its name is as good as ours."""
    if is_from_script(cls):
        return False
    if not is_user_code(cls):
        return True  # pickle finds a library's class by itself
    if _field_names(cls):
        return False  # we have to compare these fields when loading
    return class_named(full_name(cls)) is None  # our own lookup would not find the class


def _reduce_function(function: Any) -> Any:
    """Return a ``__reduce__`` tuple that finds a script's function; `_USE_DEFAULT` for others."""
    with suppress(LookupError, AttributeError):  # pickle's own error will explain that better
        if is_from_script(function) and _global(SCRIPT, function.__qualname__) is function:
            return _global, (module_of(function), function.__qualname__)
    return _USE_DEFAULT


# --- what stored pickles call ---------------------------------------------------------------------
# Stored pickles refer to these functions by name, so they must be neither renamed nor moved.


def _global(module: str, path: str) -> Any:
    """Look up a dotted path in a module, or in the script of the running cached function."""
    name, *attribute_names = path.split(".")
    if module in (SCRIPT, name_of_script(script_globals())):
        target = script_globals()[name]
    else:
        target = getattr(import_module(module), name)

    for attribute in attribute_names:
        target = getattr(target, attribute)
    return target


def _class(name: str, fields: list[str]) -> type:
    """Look up the class ``module:qualname``, and check that it still has the same fields."""
    module, _, path = name.partition(":")
    cls = class_named(name)
    if cls is None and module != SCRIPT:  # the module may not be imported yet
        cls = _global(module, path)

    if cls is None:
        raise LookupError(f"{name} is not defined in this process")
    if _field_names(cls) != fields:
        raise ValueError(f"{path} has changed since the value was stored")
    return cls


def _sentinel(module: str, name: str, class_name: str, attrs: dict[str, Any]) -> Any:
    """Look up a sentinel, and check that it still has the same class and attributes."""
    sentinel = _global(module, name)
    if type(sentinel).__qualname__ != class_name or repr(attributes(sentinel)) != repr(attrs):
        raise ValueError(f"{module}.{name} has changed since the value was stored")
    return sentinel


def _made_as_base(cls: type, base: Any, *arguments: Any) -> Any:
    """Create an instance of a class with the constructor of one of its bases."""
    instance = base.__new__(cls, *arguments)
    if base.__init__ is not object.__init__:
        base.__init__(instance, *arguments)
    return instance


def _fill(instance: Any, state: tuple[list[Any], list[Any], dict[str, Any]]) -> None:
    """Restore the items and attributes of a list or dict subclass, without calling its methods."""
    list_items, dict_items, attrs = state
    cls: type = type(instance)
    base: Any = native_base(cls)
    for item in list_items:
        base.append(instance, item)
    for key, item in dict_items:
        base.__setitem__(instance, key, item)
    set_attributes(instance, attrs)


def _of_made_class(module: str, path: str, attrs: dict[str, Any]) -> Any:
    """Recreate an instance of a class that a global object has made, such as ``units.Quantity``."""
    return with_attributes(_global(module, path), attrs)


def _of_parts(cls: type, *parts: Any) -> Any:
    """Recreate an instance of a registered type from its parts."""
    shape = shape_registry.registered_shape(cls)
    if shape is None:
        raise LookupError(
            f"{cls.__qualname__} is not registered in this process (with register_type())"
        )
    return shape.make(cls, *parts)
