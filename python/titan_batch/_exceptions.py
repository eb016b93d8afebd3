"""Pickles an exception with its type and message, even if its class or some of its attributes do not support that."""

from __future__ import annotations

import contextlib
import copy
import pickle
from typing import Any

from ._pickling import dump_result


def describe(error: BaseException) -> str:
    with contextlib.suppress(Exception):
        return f"{type(error).__name__}: {error}"
    return type(error).__name__


def dump_exception(error: BaseException) -> bytes:
    # Like unpickling, copying passes `args` to the constructor, which may expect other arguments.
    with contextlib.suppress(Exception):
        if describe(copy.copy(error)) == describe(error):
            return dump_result(error)
    with contextlib.suppress(Exception):
        return dump_result(_ExceptionParts(error))
    return dump_result(pickle.PicklingError(f"cannot pickle the exception {describe(error)}"))


class _ExceptionParts:
    """Unpickles as a copy of the exception, without calling its constructor."""

    def __init__(self, error: BaseException) -> None:
        self._error = error

    def __reduce__(self) -> tuple[Any, ...]:
        error_type = type(self._error)
        builtin_type = next(base for base in error_type.__mro__ if base.__module__ == "builtins")
        # A built-in type may store more than `args`, as OSError does with a file name.
        arguments = tuple(map(_picklable, builtin_type.__reduce__(self._error)[1]))  # type: ignore[call-arg]
        attributes = {name: _picklable(value) for name, value in vars(self._error).items()}
        return _assemble, (error_type, builtin_type, arguments, attributes)


def _picklable(value: object) -> object:
    with contextlib.suppress(Exception):
        dump_result(value)
        return value
    return repr(value)


def _assemble(error_type: Any, builtin_type: Any, arguments: tuple[Any, ...], attributes: dict[str, Any]) -> Any:
    error = builtin_type.__new__(error_type, *arguments)
    builtin_type.__init__(error, *arguments)
    vars(error).update(attributes)
    return error
