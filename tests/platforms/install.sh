#!/usr/bin/env bash
# Installs what the tests here need and is missing: Debian packages as root, and conda-forge's Pythons
# into .venv-platforms. With the argument "compiler", it installs only the cross compiler.
set -euo pipefail
cd "$(dirname "$0")/../.."

tests/support/install_debian.sh gcc-aarch64-linux-gnu libc6-dev-arm64-cross
[ "${1:-}" != compiler ] || exit 0
tests/support/install_debian.sh qemu-user
command -v micromamba >/dev/null || { echo "install micromamba, which fetches the Pythons" >&2; exit 1; }

folder=$PWD/.venv-platforms
create() {
    [ -x "$folder/$1/bin/python" ] ||
        micromamba create -q -y --no-pyc -c conda-forge -p "$folder/$1" "${@:2}" >/dev/null
}
mapfile -t versions < <(sed -nE 's/.*Python :: (3\.[0-9]+)",/\1/p' pyproject.toml)
for version in "${versions[@]}"; do
    create "$version" "python=$version" pip
done
create free-threaded "python-freethreading>=${versions[0]}" pip
create aarch64 --platform linux-aarch64 "python=${versions[0]}"

pip=(-m pip install -qq --disable-pip-version-check --no-compile -c constraints.txt)
server=(pyzmq numpy uvloop msgpack psutil cryptography webencodings shtab argparse-manpage)
for version in "${versions[@]}"; do
    "$folder/$version/bin/python" "${pip[@]}" "${server[@]}" aeg
done
[ -d "$folder/aarch64/site" ] || "$folder/${versions[0]}/bin/python" "${pip[@]}" --only-binary :all: \
    --platform manylinux_2_28_aarch64 --platform manylinux2014_aarch64 --target "$folder/aarch64/site" numpy
