"""The README's recipe for spot machines, on three machines of two GPUs."""

import json
import re
import shutil
import signal

import pytest

from tests.cuda import jobs
from tests.support import ROOT
from tests.support.polling import until

pytestmark = pytest.mark.long

STEPS, LOST_AFTER = 8, 4


def replace(text, old, new):
    assert old in text, f"the recipe no longer has {old!r}"
    return text.replace(old, new)


def read_spot_recipe(machines):
    """Return the guide's script, shortened and observed, and its commands for two GPUs each."""
    page = (ROOT / "docs/spot.md").read_text()
    script = (ROOT / "examples/elastic_trainer.py").read_text()
    script = replace(script, "dataset=data", f"dataset=data, callbacks=[Observer({LOST_AFTER})]")
    (command,) = re.findall(r"^gradsum launch .*elastic_trainer.*$", page, re.M)
    module = "-m gradsum.examples.elastic_trainer"
    command = replace(command, module, f"finetune.py --steps {STEPS}")
    command = replace(command, " -- ", " --nproc-per-node 2 -- ")
    for number, machine in enumerate(machines, 1):
        command = replace(command, f"10.0.0.{number}", machine.address)
    return f"from tests.cuda.spot_observer import Observer\n{script}", [command] * len(machines)


@pytest.mark.fresh
def test_the_spot_recipe_outlives_the_machine_of_its_coordinator(tmp_path):
    with jobs.Job(tmp_path, machines=3, variables={"GRADSUM_LEASE": "20"}) as job:
        script, commands = read_spot_recipe(job.machines)
        for node, command in enumerate(commands):
            disk = tmp_path / f"disk{node}"
            shutil.copytree(tmp_path / "keys", disk / "keys")
            (disk / "finetune.py").write_text(script)
            job.launch(node, command.split(), disk)

        def is_waiting():
            assert job.exit_codes == [None] * 3 and "Traceback" not in job.log, job.tail
            return len(list(tmp_path.glob("*.waiting"))) == 6

        until(is_waiting, jobs.LIMIT, lambda: f"the first steps end{job.tail}")
        job.lose(0)
        job.wait()
    assert job.exit_codes == [-signal.SIGKILL, 0, 0], job.tail
    assert list(tmp_path.glob("disk[12]/output/model.safetensors"))
    weights = set()
    for node, gpu in (1, 0), (1, 1), (2, 0), (2, 1):
        lines = (tmp_path / f"host{node}.{gpu}.jsonl").read_text().splitlines()
        records = [json.loads(line) for line in lines]
        assert [each["step"] for each in records] == list(range(1, STEPS + 1)), job.tail
        assert [each["size"] for each in records] == [6] * LOST_AFTER + [4] * (STEPS - LOST_AFTER)
        assert all("nccl" in each["backend"] and each["contexts"] == [gpu] for each in records)
        weights.add(tuple(each["weights"] for each in records))
    assert len(weights) == 1, "the ranks' weights differ"
    assert len(set(weights.pop())) == STEPS, "a step has not changed the weights"
    jobs.assert_finalized(job)
