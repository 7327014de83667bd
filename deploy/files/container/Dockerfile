# Images of gradsum, built from the source directory:
#   docker build -f deploy/files/container/Dockerfile -t registry.example/gradsum-server .
# That is the small one, for the coordinator and the servers: they do not need torch. With
# `--target worker` it also has a torch for CPUs, to try jobs with. With `--target worker-cuda` it has
# a torch for NVIDIA GPUs, as the base of a training image.

# The full image has a compiler for the C kernels.
FROM docker.io/library/python:3.15 AS build
WORKDIR /source
COPY . .
RUN pip wheel --no-cache-dir --no-deps --wheel-dir /wheels .

FROM docker.io/library/python:3.15-slim AS base
COPY --from=build /source/constraints.txt /wheels/
COPY --from=build /wheels /wheels
RUN pip install --no-cache-dir -c /wheels/constraints.txt pyzmq numpy uvloop msgpack psutil cryptography \
      webencodings shtab argparse-manpage "aeg; platform_machine == 'x86_64'" \
 && pip install --no-cache-dir --no-deps /wheels/*.whl
# pip reports success even if the C kernels did not compile.
RUN python -c "import importlib.util as u; assert u.find_spec('gradsum.proto.kernels._native')"

# torch needs setuptools, and PyTorch's index may lack the version in constraints.txt.
FROM base AS worker
RUN pip install --no-cache-dir -c /wheels/constraints.txt setuptools \
 && pip install --no-cache-dir -c /wheels/constraints.txt \
    --index-url https://download.pytorch.org/whl/cpu torch
USER 1000:1000
ENTRYPOINT ["gradsum"]

# In a derived image, switch to USER root to install packages, such as g++ for torch.compile.
FROM base AS worker-cuda
# GKE mounts the driver here.
ENV LD_LIBRARY_PATH=/usr/local/nvidia/lib64:/usr/local/nvidia/lib
RUN pip install --no-cache-dir -c /wheels/constraints.txt torch
USER 1000:1000
ENTRYPOINT ["gradsum"]

FROM base AS server
# The user has no home. The coordinator's journal here outlasts a restart of its container.
ENV XDG_STATE_HOME=/var/tmp/state
USER 1000:1000
ENTRYPOINT ["gradsum"]
