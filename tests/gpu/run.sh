#!/usr/bin/env bash
# All that needs a GPU: `make gpu PYTHON=/path/to/python`, or this with the same variable. The Python
# needs a torch with CUDA, gradsum's other dependencies and pytest. gradsum need not be installed.
set -euo pipefail
cd "$(dirname "$0")/../.."
# The paths are absolute because the jobs run in temporary directories.
export TEST_FORKS=0  # forks need gradsum's entry point, and have not been tried with a real driver
export PYTHONPATH="$PWD/src:$PWD" PYTHONUNBUFFERED=1 OMP_NUM_THREADS=${OMP_NUM_THREADS:-4}
exec "${PYTHON:-python3}" tests/gpu/run.py "$@"
