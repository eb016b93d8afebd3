"""Extends cloudpickle, so that the functions of a script or notebook behave in a worker as they do locally.

cloudpickle gives each unpickled function a private copy of its globals. Here, all functions from `__main__` share the
worker's `__main__` instead, so that they see what the initializer has stored there.
"""

from __future__ import annotations

import dis
import functools
import hashlib
import io
import sys
import weakref
from collections.abc import Callable, Iterator
from pickle import PickleBuffer
from types import CodeType, FunctionType
from typing import Any

import cloudpickle  # type: ignore[import-untyped]

PROTOCOL = 5
BufferCallback = Callable[[PickleBuffer], bool]

_CACHE_WRAPPER_TYPE: type[Any] = type(functools.cache(len))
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
        return super().reducer_override(obj)


class CallPickler(_Pickler):
    """Pickles what a client sends. It omits the globals of `__main__` for whose names `is_kept` returns true."""

    def __init__(
        self, file: io.BytesIO, is_kept: Callable[[str], bool], buffer_callback: BufferCallback | None = None
    ) -> None:
        super().__init__(file, buffer_callback)
        self._is_kept = is_kept
        self.main_functions: list[FunctionType] = []
        self.sent_globals: set[str] = set()

    def reducer_override(self, obj: Any) -> Any:
        reduction = super().reducer_override(obj)
        is_pickled_by_value = reduction is not NotImplemented and len(reduction) > 2
        if not is_pickled_by_value:
            return reduction
        constructor, arguments, state, *rest = reduction
        if isinstance(obj, type):
            _sent_classes[id(obj)] = obj
            return _receive_class, (id(obj), constructor, arguments), state, *rest
        if obj.__globals__ is _main_globals():
            _, slots = state
            slots["__globals__"] = {
                name: value for name, value in slots["__globals__"].items() if not self._is_kept(name)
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


class InitializerGlobals:
    """Knows the globals of `__main__` that a call must not overwrite, because the initializer has set them up.

    A global that the initializer assigns belongs to the worker. One that it only reads, such as a dict that it fills,
    belongs to the worker until the client changes its own.
    """

    def __init__(self, initializer_call: object) -> None:
        pickler = CallPickler(io.BytesIO(), is_kept=is_set_by_worker, buffer_callback=lambda _: False)
        pickler.dump(initializer_call)
        self._assigned = {name for function in pickler.main_functions for name in _assigned_globals(function.__code__)}
        self._hashes = {name: self._hash(name) for name in pickler.sent_globals - self._assigned}

    def is_kept(self, name: str) -> bool:
        initial_hash = self._hashes.get(name)
        if initial_hash is not None and initial_hash != self._hash(name):
            self._hashes.pop(name, None)
        return name in self._hashes or self._is_assigned(name)

    def _is_assigned(self, name: str) -> bool:
        return name in self._assigned or is_set_by_worker(name)

    def _hash(self, name: str) -> bytes:
        digest = hashlib.sha256()

        def add_buffer(buffer: PickleBuffer) -> bool:
            digest.update(buffer.raw())
            return False

        file = io.BytesIO()
        CallPickler(file, self._is_assigned, add_buffer).dump(_main_globals()[name])
        digest.update(file.getvalue())
        return digest.digest()


def is_set_by_worker(name: str) -> bool:
    """Returns true for the path of the script, which is different on each host."""
    return name == "__file__"


def _assigned_globals(code: CodeType) -> Iterator[str]:
    for instruction in dis.get_instructions(code):
        if instruction.opname == "STORE_GLOBAL":
            yield instruction.argval
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _assigned_globals(constant)


def _main_globals() -> dict[str, Any]:
    return vars(sys.modules["__main__"])


class _MainGlobals:
    """Unpickles as the globals of `__main__` in the receiving process."""

    def __reduce__(self) -> tuple[Callable[[], dict[str, Any]], tuple[()]]:
        return _main_globals, ()


_MAIN_GLOBALS = _MainGlobals()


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
