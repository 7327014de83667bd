"""``gradsum plan``: estimates a step with gradsum and with NCCL, and says which to use.

inputs.py turns the options into a job, whose steps the formulas of estimator/ calculate.
comparison.py collects the answer, which is printed as JSON or by report.py.
"""

from __future__ import annotations

import argparse
import json
from dataclasses import asdict

from gradsum.deploy.plan.comparison import compare_steps
from gradsum.deploy.plan.conflicts import refuse_conflicts
from gradsum.deploy.plan.plot import write_plot
from gradsum.deploy.plan.report import describe


def run(args: argparse.Namespace) -> int:
    """Print the answer and return 0. Raise ConfigError if the options contradict each other."""
    refuse_conflicts(args)
    found = compare_steps(args)
    if args.plot is not None and found.servers is not None:
        write_plot(found, found.servers, args.plot)
    if args.json:
        fields = asdict(found)
        for name in ("servers", "network"):
            if fields[name] is None:
                del fields[name]
        print(json.dumps(fields, indent=2))
    else:
        print("\n".join(describe(found)))
    return 0
