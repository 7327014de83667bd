"""An index that has spent its retries does not fail a Kubernetes Job whose model is saved."""

import re

import pytest

from gradsum.deploy.cli import arguments
from gradsum.deploy.launch.options import is_spare_pod
from tests.support import ROOT

MANIFEST = (ROOT / "deploy/files/kubernetes/elastic-job.yaml").read_text()


def read_number(name):
    return int(re.search(rf"(?m)^ +(?:{name}: |- {name}=)(\d+)", MANIFEST)[1])


def test_some_index_is_left_when_all_pods_succeed_at_once():
    """Kubernetes fails a Job with a failed index if all indexes have ended."""
    assert read_number("maxFailedIndexes") + read_number("parallelism") < read_number("completions")
    assert read_number("parallelism") == read_number("--nnodes")


@pytest.mark.parametrize(
    ("flags", "index", "is_spare"),
    [
        ("--nnodes 4 --min-workers 2", "4", True),
        ("--nnodes 4 --min-workers 2", "3", False),
        ("--nnodes 4 --min-workers 2 --node-rank 1", "4", False),
        ("--nnodes 1 --min-workers 1", "4", False),
        ("--nnodes 4", "4", False),
    ],
)
def test_only_an_elastic_job_has_spare_indexes(flags, index, is_spare):
    args = arguments.parse(["launch", *flags.split(), "--", "python", "train.py"])
    assert is_spare_pod(args, {"JOB_COMPLETION_INDEX": index}) == is_spare


@pytest.mark.parametrize(
    "inner", ["OMPI_COMM_WORLD_RANK OMPI_COMM_WORLD_SIZE", "PET_NODE_RANK PET_NNODES"]
)
def test_a_launcher_within_the_pod_has_numbered_this_one(inner):
    args = arguments.parse("launch --nnodes 2 --min-workers 1 -- python train.py".split())
    env = dict(zip(inner.split(), "12", strict=True))
    assert not is_spare_pod(args, env | {"JOB_COMPLETION_INDEX": "5"})
