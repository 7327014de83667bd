"""Measure the central claim of each system, and write a plot and the times of each.

Emulated links need root. The exit code is 1 if any claim could not be measured.
"""

from __future__ import annotations

import argparse
import json
import signal
import sys
import time
from pathlib import Path

from benchmarks.commands import Unavailable
from benchmarks.paper.claims import CLAIMS
from benchmarks.paper.plot import draw
from benchmarks.place import Failed


def main() -> int:
    """Measure the chosen claims one after the other."""
    by_name = {claim.system.lower(): claim for claim in CLAIMS}
    parser = argparse.ArgumentParser(prog="python -m benchmarks.paper", description=__doc__)
    parser.add_argument("systems", nargs="*", type=str.lower, help=f"any of: {' '.join(by_name)}")
    parser.add_argument("--out", type=Path, default=Path("build/paper"), help="a directory")
    args = parser.parse_args()
    if unknown := set(args.systems) - by_name.keys():
        parser.error(f"unknown system {min(unknown)!r}; choose from {', '.join(by_name)}")
    args.out.mkdir(parents=True, exist_ok=True)
    names, missing = args.systems or list(by_name), []
    for number, name in enumerate(names, 1):
        claim, started, path = by_name[name], time.monotonic(), args.out / f"{name}.png"
        print(f"[{number}/{len(names)}] {claim.system}. {claim.text}", flush=True)
        for stale in path, path.with_suffix(".json"):
            stale.unlink(missing_ok=True)
        try:
            comparisons = claim.measure()
        except (Unavailable, Failed) as error:
            print(f"  not measured: {error}", flush=True)
            missing.append(claim.system)
            continue
        for each in comparisons:
            times = {**each.seconds, "limit": each.limit}.items()
            print(" ", each.title, "; ".join(f"{system} {value:.4g} s" for system, value in times))
        results = [each._asdict() for each in comparisons]
        path.with_suffix(".json").write_text(json.dumps(results, indent=1), "utf-8")
        draw(claim, comparisons, path)
        print(f"  wrote {path} after {time.monotonic() - started:.0f} s", flush=True)
    if missing:
        print(f"not measured: {', '.join(missing)}", file=sys.stderr)
    return int(bool(missing))


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))  # removes labs and processes
    sys.exit(main())
