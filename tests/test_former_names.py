"""Saved objects name the modules in which their classes once were."""

import pickle
from importlib import import_module

import pytest

import gradsum
from gradsum.config import Settings
from gradsum.former_names import find_present_name


@pytest.mark.parametrize(
    ("module", "name"),
    [
        ("gradsum.scheduler.policy", "Policy"),
        ("gradsum.worker.compression", "Compression"),
        ("gradsum.worker.optimizer", "Distributed"),
        ("gradsum.worker.parallel", "Parallel"),
        ("gradsum.worker.readers", "ForwardOrder"),
        ("gradsum.worker.sampler", "ElasticSampler"),
        ("gradsum.worker.state", "State"),
        ("gradsum.worker.training.byteps_ddp", "Parallel"),
        ("gradsum.worker.training.elastic_state", "State"),
        ("gradsum.worker.training.parameter_usage", "ForwardOrder"),
    ],
)
def test_a_former_name_leads_to_the_present_class(module: str, name: str) -> None:
    assert getattr(import_module(module), name) is getattr(
        import_module(find_present_name(module)), name
    )
    with pytest.raises(AttributeError):
        _ = import_module(module).nothing


@pytest.mark.parametrize(
    "name", ["CrossBarrier", "DistributedDataParallel", "DistributedOptimizer", "State"]
)
def test_a_saved_reference_to_a_wrapper_leads_to_it(name: str) -> None:
    """As release 0.1.0 pickled the function itself, for example in a configuration."""
    saved = f"cgradsum.worker.api\n{name}\n.".encode()
    assert pickle.loads(saved) is getattr(gradsum, name)


@pytest.mark.parametrize(
    ("module", "names"),
    [
        ("gradsum.horovod", "ReduceOp"),
        ("gradsum.horovod.elastic", "ElasticSampler ObjectState TorchState"),
        ("gradsum.horovod.membership", "ProcessSet"),
        ("gradsum.horovod.reductions", "ReduceOp"),
        ("gradsum.worker.data_parallel.elastic.sample_stream", "ElasticStream"),
        ("gradsum.worker.data_parallel.elastic.sampler", "ElasticSampler"),
        ("gradsum.worker.data_parallel.elastic.state", "State"),
        ("gradsum.scheduler.plan.policy", "Policy"),
        ("gradsum.settings_table", "Settings"),
        ("gradsum.worker.lifecycle", "resume run suspend"),
        ("gradsum.worker.optimizer", "_bare"),
        ("gradsum.worker.readers", "Entrance Exit Settled"),
        ("gradsum.worker.tensors.compression", "Compression Compressor"),
        ("gradsum.worker.training.elastic_sampler", "ElasticSampler"),
        ("gradsum.worker.training.optimizer", "Distributed _bare"),
        ("gradsum.worker.wrappers", "DiLoCo DistributedOptimizer LocalSGD State"),
    ],
)
def test_names_in_saved_files_still_unpickle(module: str, names: str) -> None:
    for name in names.split():
        assert pickle.loads(f"c{module}\n{name}\n.".encode()).__name__ == name


@pytest.mark.parametrize(
    ("module", "count", "expected"),
    [
        ("gradsum.config", 42, (10, 11, "none", 31, 41)),
        ("gradsum.settings_table", 48, (10, 11, 16, 33, 45)),
    ],
)
def test_settings_pickled_by_position_keep_their_values(module, count, expected):
    values = "".join(f"I{index}\n" for index in range(count)).encode()
    old = pickle.loads(f"c{module}\nSettings\n)".encode() + b"\x81(" + values + b"lb.")
    assert (old.keys, old.insecure, old.compression, old.stall_timeout, old.unknown) == expected
    assert (old.encrypt, old.port_range) == (True, Settings().port_range)
    assert old.__getstate__()["keys"] == 10
    assert pickle.loads(pickle.dumps(old)) == old


def test_other_names_are_not_found() -> None:
    with pytest.raises(ModuleNotFoundError):
        import_module("gradsum.worker.readerz")
