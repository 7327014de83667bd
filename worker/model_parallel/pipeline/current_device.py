"""Makes a stage's GPU current while its blocks run, and explains errors from another GPU."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator

import torch

from gradsum.errors import GradsumError
from gradsum.worker.tensors.accelerators import get_module, has_streams


class CurrentDevice:
    """The current device of a stage. Triton's kernels and tensors created on "cuda" follow it.

    Args:
        device: The device of the stage.
        is_chosen: Whether gradsum has chosen it. Otherwise the script decides what is current.
    """

    def __init__(self, device: torch.device, is_chosen: bool) -> None:
        self._device = device
        self._module = get_module(device.type) if has_streams(device) else None
        # A script that has tensors on the current device expects "cuda" to keep meaning that one.
        self._is_chosen = is_chosen and not self.has_stray_tensors()

    @contextlib.contextmanager
    def select(self) -> Iterator[None]:
        """Make the stage's device current, unless the script has selected one.

        Torch does not record whether it has, so the default device, 0, counts as none. Unlike
        ``set_device``, torch's context manager returns to that without creating a context on it.
        """
        if self._module is not None and self._is_chosen and self._module.current_device() == 0:
            with self._module.device(self._device):
                yield
        else:
            yield

    @contextlib.contextmanager
    def explain_errors(self) -> Iterator[None]:
        """Add the remedy to an exception of the model, if a second device may have caused it."""
        try:
            yield
        except (RuntimeError, ValueError, AssertionError) as error:
            is_known = isinstance(error, GradsumError | torch.OutOfMemoryError)
            if not is_known and (conflict := self._describe_conflict()):
                kind = self._device.type
                note = (
                    f"This stage runs on {self._device}, but {conflict}. Call "
                    f"torch.{kind}.set_device({self._device.index}) on this rank before the script "
                    f'creates its model, and create tensors on "{kind}" or on the input\'s device. '
                    "By default, a stage's device has the index gradsum.local_rank()"
                )
                if note not in getattr(error, "__notes__", ()):
                    error.add_note(note)
            raise

    def has_stray_tensors(self) -> bool:
        """Return whether another device is current, and this process has had tensors on it."""
        if self._module is None:
            return False
        return self._module.current_device() in self._list_other_devices()

    def _describe_conflict(self) -> str:
        if self._module is None:
            return ""
        if (current := self._module.current_device()) != self._device.index:
            return f"the current device is {self._device.type}:{current}"
        if others := self._list_other_devices():
            return f"this process has also created tensors on {self._device.type}:{others[0]}"
        return ""

    def _list_other_devices(self) -> list[int]:
        """Return the other devices on which this process has had tensors, even temporary ones."""
        read_peak = getattr(self._module, "max_memory_allocated", None)
        if self._module is None or read_peak is None:
            return []
        indices = range(self._module.device_count())
        return [index for index in indices if index != self._device.index and read_peak(index)]
