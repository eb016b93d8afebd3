"""Extends cloudpickle, so that the functions of a script or notebook behave in a worker as they do locally.

cloudpickle gives each unpickled function a private copy of its globals. Here, all functions from `__main__` share the
worker's `__main__` instead, so that they see what the initializer or an earlier call has stored there.
"""

from __future__ import annotations

import functools
import importlib
import io
import sys
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from operator import attrgetter
from pickle import PickleBuffer
from types import CodeType, FunctionType
from typing import Any

import cloudpickle  # type: ignore[import-untyped]

from ._classes import reduce_received_class, reduce_sent_class

PROTOCOL = 5
BufferCallback = Callable[[PickleBuffer], bool]

_CACHE_WRAPPER_TYPE: type[Any] = type(functools.cache(len))
_SINGLE_DISPATCH_CODE = functools.singledispatch(len).__code__  # type: ignore[attr-defined]
# The module and attribute of each generator behind functions such as `random.random`, by the name of its type.
_DEFAULT_GENERATORS = {
    "Random": ("random", "_inst"),
    "RandomState": ("numpy.random.mtrand", "_rand"),
    "Generator": ("torch", "default_generator"),
}


class _Pickler(cloudpickle.Pickler):  # type: ignore[misc]
    def __init__(self, file: io.BytesIO, buffer_callback: BufferCallback | None = None) -> None:
        super().__init__(file, protocol=PROTOCOL, buffer_callback=buffer_callback)

    def reducer_override(self, obj: Any) -> Any:
        # pickle would look for a cached function in the other process's `__main__`.
        if type(obj) is _CACHE_WRAPPER_TYPE and _is_from_script(obj):
            return _add_cache, (obj.__wrapped__, obj.cache_parameters())
        # These two contain a lock or weak references.
        if type(obj) is functools.cached_property:
            return functools.cached_property, (obj.func,), {"attrname": obj.attrname}
        if type(obj) is FunctionType and obj.__code__ is _SINGLE_DISPATCH_CODE and _is_from_script(obj):
            return _add_dispatch, (dict(vars(obj)["registry"]),)
        # cloudpickle omits the file name, without which a traceback has no source lines.
        if type(obj) is CodeType:
            return _create_code, (obj.co_filename, *self.dispatch_table[CodeType](obj))
        # A copy would give the same numbers in every call, and ignore `seed()`.
        if location := _find_default_generator(obj):
            return _import_attribute, location
        return super().reducer_override(obj)


@dataclass
class GlobalsSelection:
    """Decides which globals of `__main__` a pickle includes rather than names, and records what it uses."""

    values: Mapping[str, object]
    is_included: Callable[[str], bool]
    used_names: set[str] = field(default_factory=set)
    # The code of the functions from `__main__` that the pickle includes.
    code: set[CodeType] = field(default_factory=set)

    def use(self, name: str) -> bool:
        """Returns whether to include the value."""
        self.used_names.add(name)
        return self.is_included(name)

    def is_global(self, definition: Any) -> bool:
        """Returns true if a function or class can be found by its name."""
        name, *attributes = definition.__qualname__.split(".")
        found = self.values.get(name)
        for attribute in attributes:
            found = getattr(found, attribute, None)
        return found is definition and definition.__module__ == "__main__"


class CallPickler(_Pickler):
    """Pickles what a client sends."""

    def __init__(self, file: io.BytesIO, selection: GlobalsSelection, buffer_callback: BufferCallback) -> None:
        super().__init__(file, buffer_callback)
        self._selection = selection

    def reducer_override(self, obj: Any) -> Any:
        selection = self._selection
        is_global = isinstance(obj, (type, FunctionType, _CACHE_WRAPPER_TYPE)) and selection.is_global(obj)
        if is_global and not selection.use(obj.__qualname__.partition(".")[0]):
            return _import_attribute, ("__main__", obj.__qualname__)
        # Writes to a copy of a NumPy memory map would be lost, so they must fail.
        if type(obj).__name__ == "memmap" and getattr(obj, "mode", None) in ("r+", "w+"):
            return _make_read_only, (obj.__array__(),)
        reduction = super().reducer_override(obj)
        is_pickled_by_value = reduction is not NotImplemented and len(reduction) > 3
        if is_pickled_by_value and isinstance(obj, type):
            return reduce_sent_class(obj, reduction)
        if is_pickled_by_value and obj.__globals__ is main_globals():
            constructor, (code, _, *other_arguments), (attributes, slots), *rest = reduction
            names = [name for name in slots["__globals__"] if name in selection.values and selection.use(name)]
            slots["__globals__"] = {name: selection.values[name] for name in names}
            selection.code.add(code)
            return constructor, (code, _MAIN_GLOBALS, *other_arguments), (attributes, slots), *rest
        return reduction


class _ResultPickler(_Pickler):
    def reducer_override(self, obj: Any) -> Any:
        return (isinstance(obj, type) and reduce_received_class(obj)) or super().reducer_override(obj)


def dump_result(value: object) -> bytes:
    """Pickles what a worker sends back."""
    file = io.BytesIO()
    _ResultPickler(file).dump(value)
    return file.getvalue()


def is_private_generator(value: object) -> bool:
    """Returns true for a random number generator that is pickled with its state."""
    is_from_library = str(type(value).__module__).partition(".")[0] in ("random", "numpy", "torch")
    is_generator = is_from_library and type(value).__name__ in ("Random", "RandomState", "Generator")
    return is_generator and _find_default_generator(value) is None


def _find_default_generator(value: object) -> tuple[str, str] | None:
    location = _DEFAULT_GENERATORS.get(type(value).__name__)
    return location if location and getattr(sys.modules.get(location[0]), location[1], None) is value else None


def _is_from_script(function: Any) -> bool:
    return function.__module__ == "__main__" or "<locals>" in function.__qualname__


def main_globals() -> dict[str, Any]:
    return vars(sys.modules["__main__"])


class _MainGlobals:
    """Unpickles as the globals of `__main__` in the receiving process."""

    def __reduce__(self) -> tuple[Callable[[], dict[str, Any]], tuple[()]]:
        return main_globals, ()


_MAIN_GLOBALS = _MainGlobals()


def _import_attribute(module: str, path: str) -> object:
    return attrgetter(path)(importlib.import_module(module))


def _make_read_only(array: Any) -> Any:
    array.setflags(write=False)
    return array


def _add_cache(function: Callable[..., Any], parameters: dict[str, Any]) -> Any:
    return functools.lru_cache(**parameters)(function)


def _add_dispatch(functions_by_type: dict[type, Callable[..., Any]]) -> Any:
    dispatcher = functools.singledispatch(functions_by_type[object])
    for argument_type, function in functions_by_type.items():
        dispatcher.register(argument_type, function)
    return dispatcher


def _create_code(file_name: str, constructor: Callable[..., CodeType], arguments: tuple[Any, ...]) -> CodeType:
    return constructor(*arguments).replace(co_filename=file_name)
