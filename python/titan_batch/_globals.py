"""Decides which globals of a script or notebook go with a call."""

from __future__ import annotations

import dis
import hashlib
import io
import pickle
from collections.abc import Callable, Iterable, Iterator
from types import CodeType

from ._exceptions import describe
from ._payload import Payload, PayloadWriter
from ._pickling import CallPickler, is_private_generator, main_globals
from ._process import warn_once

# The path of the script is different on each host.
_WORKER_GLOBALS = frozenset({"__file__"})


class CallEncoder:
    """Creates the payloads of the initializer and of the calls. Each includes the globals that its functions use.

    A call must not overwrite what the initializer has set up. A global that the initializer assigns belongs to the
    worker. One that it only reads, such as a dict that it fills, belongs to the worker until the client changes its own.
    """

    def __init__(self, writer: PayloadWriter, initializer_call: tuple[object, ...]) -> None:
        self._writer = writer
        self._assigned = set(_WORKER_GLOBALS)
        self._hashes: dict[str, bytes] = {}
        self.initializer_payload = self.encode(initializer_call)
        pickler = CallPickler(io.BytesIO(), self._is_kept, buffer_callback=lambda _: False)
        pickler.dump(initializer_call)
        self._assigned.update(name for function in pickler.main_functions for name in _assignments(function.__code__))
        self._hashes = {name: self._hash(name) for name in pickler.sent_globals - self._assigned}

    def encode(self, objects: tuple[object, ...]) -> Payload:
        used_globals: dict[str, object] = {}

        def record_use(name: str) -> bool:
            used_globals[name] = main_globals().get(name)
            return True

        payload = self._writer.write(objects, record_use)
        values = {name: used_globals[name] for name in sorted(used_globals) if not self._is_kept(name)}
        return self._encode_globals(values) + payload if values else payload

    def _encode_globals(self, values: dict[str, object]) -> Payload:
        # The functions among the values add their own globals.
        sent_names = set(values)

        def is_omitted(name: str) -> bool:
            if name not in sent_names and not self._is_kept(name):
                sent_names.add(name)
            return name not in sent_names

        try:
            payload = self._writer.write_globals(values, is_omitted)
        except Exception:
            _blame_global(sorted(sent_names))
            raise
        for name in sent_names:
            if is_private_generator(main_globals().get(name)):
                warn_once(
                    f"each worker gets a copy of {name}, so they all draw the same random numbers; "
                    "create a generator in each call instead"
                )
        return payload

    def _is_kept(self, name: str) -> bool:
        initial_hash = self._hashes.get(name)
        if initial_hash is not None and initial_hash != self._hash(name):
            self._hashes.pop(name, None)
        return name in self._hashes or name in self._assigned

    def _hash(self, name: str) -> bytes:
        return _hash_global(name, self._assigned.__contains__)


def _hash_global(name: str, is_omitted: Callable[[str], bool]) -> bytes:
    digest = hashlib.sha256()

    def add_buffer(buffer: pickle.PickleBuffer) -> bool:
        digest.update(buffer.raw())
        return False

    file = io.BytesIO()
    CallPickler(file, is_omitted, add_buffer).dump(main_globals().get(name))
    digest.update(file.getvalue())
    return digest.digest()


def _blame_global(names: Iterable[str]) -> None:
    """Raises an error that names the first of these globals that cannot be pickled by itself."""
    for name in names:
        try:
            _hash_global(name, is_omitted=name.__ne__)
        except Exception as error:
            raise pickle.PicklingError(f"it uses the global {name}: {describe(error)}") from error


def _assignments(code: CodeType) -> Iterator[str]:
    """Yields the names of the globals that the code assigns."""
    for instruction in dis.get_instructions(code):
        if instruction.opname == "STORE_GLOBAL":
            yield instruction.argval
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _assignments(constant)
