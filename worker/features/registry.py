"""The registry through which the features of one job find each other's typed objects."""

from __future__ import annotations

import itertools
import logging
import weakref
from collections.abc import Callable, Sequence
from typing import Any, cast

import torch

from gradsum.worker.features.components import Component
from gradsum.worker.features.conflicts import ELASTIC, ELASTIC_RANKS, Feature, Use
from gradsum.worker.features.ignored_settings import describe_ignored
from gradsum.worker.features.nodes import Node
from gradsum.worker.interfaces import Session

_LOG = logging.getLogger("gradsum.worker")


class Registry:
    """The features that a job uses, and the objects that they have registered."""

    def __init__(self, session: Session) -> None:
        self._session = session
        self.enabled: set[Feature] = set()
        """The features that stay in use until the job ends, whatever is registered."""
        self.announced: set[Feature] = set()
        """The features that have ever been set up in this job."""
        self._references: dict[int, weakref.ref[Any]] = {}
        self._numbers = itertools.count()
        self._kept: dict[int, object] = {}
        self._singletons: dict[type, Any] = {}

    def add(self, member: object, *, keep_alive: bool = False) -> None:
        """Register an object until it is removed or, without ``keep_alive``, garbage collected."""
        if keep_alive:
            self._kept[id(member)] = member
        if not any(other is member for other in self.select(type(member))):
            references, number = self._references, next(self._numbers)
            references[number] = weakref.ref(member, lambda _: references.pop(number, None))

    def remove(self, member: object) -> None:
        """Unregister an object, if it is registered."""
        self._kept.pop(id(member), None)
        for number in list(self._references):
            if (reference := self._references.get(number)) and reference() is member:
                del self._references[number]

    def select[T](self, kind: Callable[..., T]) -> list[T]:
        """Return the registered instances of a class, in the order of registration."""
        # Not dict.copy(), whose result is corrupt if a collection within it removes an entry.
        members = (reference() for reference in list(self._references.values()))
        return [cast(T, member) for member in members if isinstance(member, cast(type, kind))]

    def keep[T](self, member: T) -> T:
        """Register the job's only instance of a class, in the place of an earlier one."""
        if (former := self._singletons.get(type(member))) is not None:
            self.remove(former)
        self._singletons[type(member)] = member
        if isinstance(member, Component):
            self.add(member)
        return member

    def find[T](self, kind: type[T]) -> T | None:
        """Return the instance of a class that ``keep`` has registered, or None."""
        return self._singletons.get(kind)

    def get[T](self, kind: type[T]) -> T:
        """Return the job's only instance of a class, creating it without arguments at first."""
        if (member := self._singletons.get(kind)) is None:
            member = self._singletons.setdefault(kind, kind())  # threads may race
            if isinstance(member, Component):
                self.add(member)
        return cast(T, member)

    def announce(self, feature: Feature) -> None:
        """Record that a feature is being set up. Rank 0 says once which settings it ignores."""
        if feature not in self.announced:
            self.announced.add(feature)
            if self._session.rank == 0 and not self._session.alone:
                for warning in describe_ignored(self._session.settings, feature):
                    _LOG.warning("%s", warning)

    def find_use(self, feature: Feature, tensors: Sequence[torch.Tensor] | None) -> Use | None:
        """Return how ``feature`` is used on any of ``tensors``, or with None anywhere."""
        if feature is ELASTIC or (feature is ELASTIC_RANKS and self.find(Node) is None):
            return Use() if self._session.elastic else None
        if tensors is None and feature in self.enabled:
            return Use()
        components = (member for member in self.select(Component) if member.feature is feature)
        return next(filter(None, (member.describe_use(tensors) for member in components)), None)
