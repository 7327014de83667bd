#!/usr/bin/env bash
# Creates the environment $1 with conda-forge's newest Python for which pip finds torch, or with the
# Python $2, such as 3.15. It installs gradsum as a user does: without constraints.txt.
set -euo pipefail
cd "$(dirname "$0")/../.."
command -v micromamba >/dev/null || { echo "install micromamba, which fetches the Python" >&2; exit 1; }

folder=$PWD/$1
pip=("$folder/bin/python" -m pip install -qq --disable-pip-version-check --no-compile)
create() {
    rm -rf "$folder"
    micromamba create -q -y --no-pyc -c conda-forge -p "$folder" "$1" pip >/dev/null
    version=$("$folder/bin/python" -c 'import sys; print("%d.%d" % sys.version_info[:2])')
}

create "python=${2:-*}"
if [ -z "${2:-}" ] && ! "${pip[@]}" --no-deps --only-binary :all: torch; then
    echo "pip finds no torch for Python $version, so this tests the one before it"
    create "python<$version"
fi
# Only argparse-manpage, which is pure Python, may lack a wheel.
"${pip[@]}" --only-binary :all: --no-binary argparse-manpage -e . \
    pytest pytest-timeout hypothesis expecttest prometheus-client
"$folder/bin/python" -c 'import sys, torch; print("Python", sys.version.split()[0], "torch", torch.__version__)'
