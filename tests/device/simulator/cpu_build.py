"""Imports torch so that its Python code sees a CPU build, also if it is a CUDA build."""

import sys


class _HideCuda:
    """Removes the marks of CUDA after torch's extension has made them, and before they are read."""

    def find_spec(self, name, *_):
        if name == "torch.storage":
            extension = sys.modules["torch._C"]
            extension._has_cuda = extension._has_cudnn = False
            vars(extension).pop("_cuda_getDeviceCount", None)
            sys.modules["torch.version"].cuda = None
        if name == "torch.distributed.distributed_c10d":
            bindings = vars(sys.modules["torch._C._distributed_c10d"])
            for each in [each for each in bindings if "NCCL" in each or "nvshmem" in each]:
                del bindings[each]


def import_torch():
    finder = _HideCuda()
    sys.meta_path.insert(0, finder)
    sys.modules["triton"] = None  # it would compile for the device
    import torch

    sys.meta_path.remove(finder)
    return torch
