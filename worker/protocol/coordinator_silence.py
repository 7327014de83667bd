"""CoordinatorSilence: since when the coordinator is silent, and how to say so. No I/O."""

from __future__ import annotations

from dataclasses import dataclass

from gradsum.errors import Unreachable


@dataclass(slots=True)
class CoordinatorSilence:
    """address: as the user gave it; missing: why a host in it is not known."""

    address: str
    missing: str = ""
    heard: float = 0.0  # until there is an answer: since when one is awaited
    answered: bool = False

    def hear(self, now: float) -> None:
        """It has said something."""
        self.heard, self.answered = now, True

    def away(self, seconds: float) -> None:
        """For so long this process has listened to nobody: that is no silence of others."""
        self.heard += seconds

    def silent(self, now: float) -> float:
        """Seconds."""
        return now - self.heard

    def error(self, now: float) -> Unreachable:
        """The end of somebody's patience."""
        seconds = self.silent(now)
        what = f"does not answer ({seconds:.0f} s)"
        if self.answered:
            what = f"has been silent for {seconds:.1f} s"
        text = f"the coordinator at {self.address} {what}"
        return Unreachable(
            text + (self.missing and f": {self.missing}"),
            peer=self.address,
            hint=f"is it running there? gradsum status --coordinator {self.address}; a service "
            "with keys hears only those who have them (the setting keys)",
        )
