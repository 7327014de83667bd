"""One of three ranks. The second stage fails in step 2 as argv[1] says, or the job resumes."""

import os
import signal
import sys

import gradsum
from tests.worker.pipelines import LanguageModel, assert_same, make_sgd, make_texts, shard


def main(act, directory):
    gradsum.init()
    batches = make_texts([9] * 4)
    layout = {"cut": [1, 3]} if act == "resume" else {"stages": [[0, 1], [2]], "cut": [[2], []]}
    pipe = gradsum.Pipeline(LanguageModel(), make_sgd, example=batches[0], device="cpu", **layout)
    if act == "resume":
        gradsum.load_checkpoint(directory, pipe.model, pipe.optimizer)
    else:
        for batch in batches[:2]:
            pipe.step(**shard(pipe, batch))
        gradsum.save_checkpoint(directory, pipe.model, pipe.optimizer)
        gradsum.barrier()
        print("ready", file=sys.stderr, flush=True)
        if pipe.stage == 1 and act == "kill":  # after the backward pass, so others wait for sums
            pipe.optimizer.step = lambda: os.kill(os.getpid(), signal.SIGKILL)
        elif pipe.stage == 1:
            pipe.model.head.register_forward_hook(lambda *_: 1 / 0)
    for batch in batches[2:]:
        pipe.step(**shard(pipe, batch))

    optimizer = make_sgd((whole := LanguageModel()).parameters())
    for batch in batches:
        optimizer.zero_grad()
        whole(**batch)["loss"].backward()
        optimizer.step()
    assert_same(gradsum.full_state_dict(pipe.model), whole.state_dict())


if __name__ == "__main__":
    main(*sys.argv[1:])
