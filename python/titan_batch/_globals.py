"""Decides which globals of a script or notebook go with a call."""

from __future__ import annotations

import contextlib
import dis
import functools
import hashlib
import io
import operator
import pickle
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from types import CodeType

from ._classes import order_subclasses
from ._exceptions import describe
from ._payload import Payload, PayloadWriter
from ._pickling import CallPickler, GlobalsSelection, is_private_generator, main_globals
from ._process import warn_once

# The path of the script is different on each host.
_WORKER_GLOBALS = frozenset({"__file__"})


class Snapshot:
    """The globals at the time of a `submit` or `map`. It creates payloads, which include the globals that they use."""

    def __init__(self, writer: PayloadWriter, initializer: Initializer | None) -> None:
        self._writer = writer
        self._initializer = initializer
        self.values = dict(main_globals())
        self._payloads_by_names: dict[frozenset[str], Payload] = {}
        self.sent_names: set[str] = set()
        self.sent_code: set[CodeType] = set()

    def encode(self, objects: tuple[object, ...]) -> Payload:
        selection = GlobalsSelection(self.values, is_included=lambda _: False)
        payload = self._writer.write(objects, selection)
        if not selection.used_names and not selection.code:
            return payload
        self.sent_code.update(selection.code)
        names = frozenset(selection.used_names).union(_listed_subclasses(selection))
        if names not in self._payloads_by_names:
            self._payloads_by_names[names] = self._encode_globals(names, selection.code)
        return self._payloads_by_names[names] + payload

    def omit_sent_globals(self) -> None:
        """Prepares for payloads that will be appended to the earlier ones, as the items of a map are to its function."""
        if self._payloads_by_names:
            self._omitted_names.update(self.sent_names)
            self._payloads_by_names.clear()

    @functools.cached_property
    def _omitted_names(self) -> set[str]:
        return self._initializer.find_kept_names(self.values) if self._initializer else set(_WORKER_GLOBALS)

    def _encode_globals(self, names: frozenset[str], code: set[CodeType]) -> Payload:
        omitted_names = self._omitted_names
        # An object that the initializer has created may use any of its globals.
        names = names.union(self._initializer.changed_names if self._initializer else ())
        values = {name: self.values[name] for name in sorted(names - omitted_names) if name in self.values}
        selection = GlobalsSelection(self.values, lambda name: name not in omitted_names, set(values), set(code))
        try:
            payload = self._writer.write_globals(values, _IndirectGlobals(selection, set(values)), selection)
        except Exception:
            for name in sorted(selection.used_names - omitted_names):
                _hash_global(name, self.values)
            raise
        self.sent_code.update(selection.code)
        if self._initializer and _uses_name(selection.code, "globals"):
            warn_once("a call uses globals(), which in a worker has only the globals that the call's code names")
        for name in selection.used_names - omitted_names:
            self.sent_names.add(name)
            if is_private_generator(self.values[name]):
                warn_once(f"calls get copies of {name}, so they repeat its random numbers; create one in each call")
        return payload


@dataclass
class _IndirectGlobals:
    """Unpickles as a dict of the globals that the pickle has used so far, such as the class of a global object."""

    selection: GlobalsSelection
    assigned_names: set[str]

    def __reduce__(self) -> tuple[Callable[..., object], tuple[object, ...]]:
        selection = self.selection
        subclasses = _listed_subclasses(selection)
        names = sorted(selection.used_names.union(subclasses) - self.assigned_names)
        values = {name: selection.values[name] for name in names if selection.use(name)}
        if not values:
            return order_subclasses, (list(subclasses.values()),)
        # These values may use further globals.
        return operator.or_, (values, _IndirectGlobals(selection, self.assigned_names.union(values)))


class Initializer:
    """Knows the globals that a call must not overwrite, because the initializer may have set them up.

    A global that the initializer assigns belongs to the worker. One that it only reads, such as a dict that it fills,
    belongs to the worker until the client changes its own.
    """

    def __init__(self, writer: PayloadWriter, function: Callable[..., object] | None, arguments: object) -> None:
        snapshot = Snapshot(writer, initializer=None)
        self.payload = snapshot.encode((function, arguments))
        self._assigned_names = _WORKER_GLOBALS.union(*map(_assignments, snapshot.sent_code))
        self._ids_and_hashes = {
            name: (id(snapshot.values[name]), _hash_global(name, snapshot.values))
            for name in snapshot.sent_names - self._assigned_names
        }
        self.changed_names: frozenset[str] = frozenset()

    def find_kept_names(self, values: Mapping[str, object]) -> set[str]:
        """Returns the globals that belong to the worker, and updates `changed_names`."""
        for name, (initial_id, initial_hash) in list(self._ids_and_hashes.items()):
            current_hash = None
            with contextlib.suppress(pickle.PicklingError):
                current_hash = _hash_global(name, values)
            if current_hash != initial_hash:
                self._ids_and_hashes.pop(name, None)
                if current_hash is not None:
                    self.changed_names |= {name}
                if id(values.get(name)) == initial_id:
                    warn_once(f"{name} has changed, so the workers lose whatever the initializer has stored in it")
        return {*self._assigned_names, *self._ids_and_hashes}


def _hash_global(name: str, values: Mapping[str, object]) -> bytes:
    """Hashes one global, without the others that it uses. Raises an error with its name if it cannot be pickled."""
    digest = hashlib.sha256()

    def add_buffer(buffer: pickle.PickleBuffer) -> bool:
        digest.update(buffer.raw())
        return False

    file = io.BytesIO()
    try:
        CallPickler(file, GlobalsSelection(values, is_included=name.__eq__), add_buffer).dump(values.get(name))
    except Exception as error:
        raise pickle.PicklingError(f"it uses the global {name}: {describe(error)}") from error
    digest.update(file.getvalue())
    return digest.digest()


def _listed_subclasses(selection: GlobalsSelection) -> dict[str, type]:
    """Returns the derived classes of the script if the code may find them with `__subclasses__()`."""
    if not _uses_name(selection.code, "__subclasses__"):
        return {}
    classes = (value for value in selection.values.values() if isinstance(value, type) and selection.is_global(value))
    return {cls.__name__: cls for cls in classes if cls.__bases__ != (object,) and "." not in cls.__qualname__}


def _uses_name(constants: Iterable[object], name: str) -> bool:
    """Returns true if any code among the constants uses a global or an attribute with this name."""
    codes = (constant for constant in constants if isinstance(constant, CodeType))
    return any(name in code.co_names or _uses_name(code.co_consts, name) for code in codes)


def _assignments(code: CodeType) -> Iterator[str]:
    """Yields the names of the globals that the code assigns."""
    for instruction in dis.get_instructions(code):
        if instruction.opname == "STORE_GLOBAL":
            yield instruction.argval
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _assignments(constant)
