"""Finds objects that torch registers nowhere, such as the schedulers of an optimizer."""

from __future__ import annotations

import gc


def find_instances[T](base: type[T]) -> list[T]:
    """Return the instances of a class and its subclasses, except those that ``gc.freeze()`` hides.

    This visits all objects, so it must not run in every step.
    """
    kinds: list[type] = [base]
    for kind in kinds:
        kinds += kind.__subclasses__()
    return [each for each in gc.get_referrers(*kinds) if issubclass(type(each), base)]
