#!/usr/bin/env bash
# Installs what the tests here need and is missing: Debian packages as root, and PyPI packages into
# .venv-deploy, which also sees those of the given Python's environment.
set -euo pipefail
cd "$(dirname "$0")/../.."
python=$(realpath --no-symlinks "${1:?usage: install.sh PYTHON}")

debian=(slurm-wlm systemd strace iproute2 pdsh prometheus chromium chromium-driver)
pypi=("ray[train]" kubernetes-validate kubeflow-trainer-api)

tests/support/install_debian.sh "${debian[@]}"

[ -x .venv-deploy/bin/python ] || "$python" -m venv .venv-deploy
.venv-deploy/bin/python -m pip install -qq --disable-pip-version-check "${pypi[@]}"
site=$(.venv-deploy/bin/python -c 'import sysconfig; print(sysconfig.get_path("purelib"))')
"$python" -c 'import sysconfig; print(sysconfig.get_path("purelib"))' > "$site/project.pth"

# Apart from the rest and without dependencies, so that it uses the project's torch.
[ -d .venv-deploy/deepspeed ] || DS_BUILD_OPS=0 "$python" -m pip install -qq --disable-pip-version-check \
    --no-compile --no-deps --target .venv-deploy/deepspeed deepspeed einops hjson ninja py-cpuinfo

# Only what SkyPilot's schemas need.
[ -d .venv-deploy/skypilot ] || "$python" -m pip install -qq --disable-pip-version-check --no-compile \
    --no-deps --target .venv-deploy/skypilot skypilot jsonschema jsonschema-specifications referencing rpds-py attrs

if command -v micromamba >/dev/null && [ ! -x .venv-deploy/compose/bin/docker-compose ]; then
    micromamba create -q -y -p .venv-deploy/compose -c conda-forge docker-compose >/dev/null
fi
