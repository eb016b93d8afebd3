"""Corrects how cloudpickle copies a class of a script or notebook, and finds the original of a copy."""

from __future__ import annotations

import contextlib
import enum
import gc
import weakref
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple


class _Origin(NamedTuple):
    class_id: int
    # The attributes that the class had before it got those of the original.
    skeleton_names: frozenset[str]


# In a client, the classes that it has pickled by value, by ID. In a worker, those that it has received.
_sent_classes: dict[int, type] = {}
_received_classes: weakref.WeakKeyDictionary[type, _Origin] = weakref.WeakKeyDictionary()


def reduce_sent_class(cls: type, reduction: tuple[Any, ...]) -> tuple[Any, ...]:
    """Amends cloudpickle's reduction, which creates an empty class and then sets its attributes."""
    create_skeleton, arguments, state, _, _, set_state = reduction
    _sent_classes[id(cls)] = cls
    member_attributes = {}
    if isinstance(cls, enum.EnumMeta):
        member_attributes = {
            name: {key: value for key, value in vars(member).items() if not (key.startswith("_") and key.endswith("_"))}
            for name, member in dict[str, Any](cls.__members__).items()
        }
    # A named tuple sets its own `__slots__`.
    elif "__slots__" in vars(cls) and not issubclass(cls, tuple):
        metaclass, name, bases, namespace, *rest = arguments
        arguments = (metaclass, name, bases, {**namespace, "__slots__": vars(cls)["__slots__"]}, *rest)
    skeleton_call = (id(cls), cls.__bases__, create_skeleton, arguments)
    return _receive_class, skeleton_call, (set_state, state, member_attributes), None, None, _set_class_state


def reduce_received_class(cls: type) -> tuple[Any, ...] | None:
    """Sending a class back by value would replace the client's methods with copies that have the worker's globals."""
    origin = _received_classes.get(cls)
    return origin and (_find_sent_class, (origin.class_id,))


def order_subclasses(classes: Sequence[type]) -> dict[str, object]:
    """Makes `__subclasses__()` list the classes in this order, and returns them by name."""
    if classes:
        # cloudpickle creates and discards a duplicate of each class that it has received before.
        gc.collect()
    for cls in classes:
        # This moves the class to the end of its bases' lists.
        type.__setattr__(cls, "__bases__", cls.__bases__)
    return {cls.__name__: cls for cls in classes}


def _receive_class(class_id: int, bases: tuple[type, ...], create: Callable[..., type], arguments: Any) -> type:
    # cloudpickle returns the existing class if it has been received before.
    with _without_subclass_hooks(bases):
        cls = create(*arguments)
    origin = _received_classes.setdefault(cls, _Origin(class_id, frozenset(vars(cls))))
    for name in vars(cls).keys() - origin.skeleton_names:
        type.__delattr__(cls, name)
    return cls


@contextlib.contextmanager
def _without_subclass_hooks(bases: tuple[type, ...]) -> Iterator[None]:
    """The script's `__init_subclass__` methods have run in the client, and their effects are copied."""
    name = "__init_subclass__"
    ancestors = (ancestor for base in bases for ancestor in base.__mro__ if ancestor in _received_classes)
    hooks = {ancestor: vars(ancestor)[name] for ancestor in ancestors if name in vars(ancestor)}
    for ancestor in hooks:
        type.__delattr__(ancestor, name)
    try:
        yield
    finally:
        for ancestor, hook in hooks.items():
            type.__setattr__(ancestor, name, hook)


def _set_class_state(cls: Any, state: tuple[Callable[..., object], object, dict[str, dict[str, object]]]) -> None:
    set_state, class_state, member_attributes = state
    set_state(cls, class_state)
    for name, attributes in member_attributes.items():
        vars(cls[name]).update(attributes)


def _find_sent_class(class_id: int) -> type:
    return _sent_classes[class_id]
