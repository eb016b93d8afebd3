"""Extends cloudpickle, so that the functions of a script or notebook behave in a worker as they do locally.

cloudpickle gives each unpickled function a private copy of its globals. Here, all functions from `__main__` share the
worker's `__main__` instead, so that they see what the initializer or an earlier call has stored there.
"""

from __future__ import annotations

import functools
import importlib
import io
import sys
import weakref
from collections.abc import Callable
from operator import attrgetter
from pickle import PickleBuffer
from types import CodeType, FunctionType
from typing import Any

import cloudpickle  # type: ignore[import-untyped]

PROTOCOL = 5
BufferCallback = Callable[[PickleBuffer], bool]

_CACHE_WRAPPER_TYPE: type[Any] = type(functools.cache(len))
# The module and attribute of each generator behind functions such as `random.random`, by the name of its type.
_DEFAULT_GENERATORS = {
    "Random": ("random", "_inst"),
    "RandomState": ("numpy.random.mtrand", "_rand"),
    "Generator": ("torch", "default_generator"),
}
# In a client, the classes that it has pickled by value, by ID. In a worker, the ID of each class that it has received.
_sent_classes: dict[int, type] = {}
_received_class_ids: weakref.WeakKeyDictionary[type, int] = weakref.WeakKeyDictionary()


class _Pickler(cloudpickle.Pickler):  # type: ignore[misc]
    def __init__(self, file: io.BytesIO, buffer_callback: BufferCallback | None = None) -> None:
        super().__init__(file, protocol=PROTOCOL, buffer_callback=buffer_callback)

    def reducer_override(self, obj: Any) -> Any:
        # pickle would look for a cached function in the other process's `__main__`.
        if type(obj) is _CACHE_WRAPPER_TYPE and (obj.__module__ == "__main__" or "<locals>" in obj.__qualname__):
            return _add_cache, (obj.__wrapped__, obj.cache_parameters())
        # cloudpickle omits the file name, without which a traceback has no source lines.
        if type(obj) is CodeType:
            return _create_code, (obj.co_filename, *self.dispatch_table[CodeType](obj))
        # A copy would give the same numbers in every call, and ignore `seed()`.
        if location := _find_default_generator(obj):
            return _import_attribute, location
        return super().reducer_override(obj)


class CallPickler(_Pickler):
    """Pickles what a client sends. It only names the globals of `__main__` for which `is_omitted` returns true."""

    def __init__(
        self, file: io.BytesIO, is_omitted: Callable[[str], bool], buffer_callback: BufferCallback | None = None
    ) -> None:
        super().__init__(file, buffer_callback)
        self._is_omitted = is_omitted
        self.main_functions: list[FunctionType] = []
        self.sent_globals: set[str] = set()

    def reducer_override(self, obj: Any) -> Any:
        if isinstance(obj, (type, FunctionType, _CACHE_WRAPPER_TYPE)) and obj.__module__ == "__main__":
            path = obj.__qualname__
            if _is_attribute("__main__", path, obj) and self._is_omitted(path.partition(".")[0]):
                return _import_attribute, ("__main__", path)
        # Writes to a copy of a NumPy memory map would be lost, so they must fail.
        if type(obj).__name__ == "memmap" and getattr(obj, "mode", None) in ("r+", "w+"):
            return _make_read_only, (obj.__array__(),)
        reduction = super().reducer_override(obj)
        is_pickled_by_value = reduction is not NotImplemented and len(reduction) > 2
        if not is_pickled_by_value:
            return reduction
        constructor, arguments, state, *rest = reduction
        if isinstance(obj, type):
            _sent_classes[id(obj)] = obj
            return _receive_class, (id(obj), constructor, arguments), state, *rest
        if obj.__globals__ is main_globals():
            _, slots = state
            slots["__globals__"] = {
                name: value for name, value in slots["__globals__"].items() if not self._is_omitted(name)
            }
            self.main_functions.append(obj)
            self.sent_globals.update(slots["__globals__"])
            code, _, *other_arguments = arguments
            return constructor, (code, _MAIN_GLOBALS, *other_arguments), state, *rest
        return reduction


class _ResultPickler(_Pickler):
    def reducer_override(self, obj: Any) -> Any:
        # Sending a class back by value would replace the client's methods with copies that have the worker's globals.
        if isinstance(obj, type) and obj in _received_class_ids:
            return _find_sent_class, (_received_class_ids[obj],)
        return super().reducer_override(obj)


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
    return location if location and _is_attribute(*location, value) else None


def _is_attribute(module: str, path: str, value: object) -> bool:
    try:
        return attrgetter(path)(sys.modules.get(module)) is value
    except AttributeError:
        return False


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


def _create_code(file_name: str, constructor: Callable[..., CodeType], arguments: tuple[Any, ...]) -> CodeType:
    return constructor(*arguments).replace(co_filename=file_name)


def _receive_class(class_id: int, constructor: Callable[..., type], arguments: tuple[Any, ...]) -> type:
    received = constructor(*arguments)
    _received_class_ids[received] = class_id
    return received


def _find_sent_class(class_id: int) -> type:
    return _sent_classes[class_id]
