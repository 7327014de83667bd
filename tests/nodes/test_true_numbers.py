"""Steps are optimizer steps, and a job whose gradients bypass the service is told so."""

from pathlib import Path

from tests.support.unmodified import NOTE, launch

OPTIONS = ("--standalone", "--nproc-per-node", 2)


def test_front_ends_report_their_steps_and_only_a_bypass_warns(tmp_path):
    worker = Path(__file__).with_name("true_numbers_worker.py")
    code, out, err = launch(tmp_path, *OPTIONS, "--override-backend", "--", "python", worker)
    assert code == 0, out + err


def test_a_forgotten_flag_is_named_once_during_training(tmp_path):
    script = """
import torch
torch.distributed.init_process_group("gloo")
optimizer = torch.optim.SGD(torch.nn.Linear(1, 1).parameters(), lr=0.1)
for _ in range(5):
    optimizer.step()
torch.distributed.barrier()  # Gloo fails if one rank exits while the other is still connecting
torch.distributed.destroy_process_group()
"""
    code, _, err = launch(tmp_path, *OPTIONS, "--", "python", "-c", script)
    assert (code, err.count(NOTE), err.count("the gradients bypass")) == (0, 1, 1), err
