"""Two ranks that rely on what torch promises of a backend. ``stall_timeout`` is 1 s."""

import atexit
import os
import pickle
import time
from datetime import timedelta

import torch
import torch.distributed as dist


@atexit.register
def sum_at_exit():
    dist.all_reduce(samples := torch.ones(1))
    print("at exit", samples.item(), flush=True)
    dist.barrier()
    dist.destroy_process_group()


def catch(call):
    try:
        call()
    except RuntimeError as error:
        return error
    raise AssertionError("no error")


rank = int(os.environ["RANK"])
dist.init_process_group("gloo", timeout=timedelta(hours=3))
from gradsum.errors import MismatchError  # noqa: E402

dist.all_reduce(buffer := torch.ones(1000))
assert buffer.tolist() == [2.0] * 1000
buffer.untyped_storage().resize_(0)

images = torch.ones(2, 3, 4, 4).to(memory_format=torch.channels_last).requires_grad_()
features = images.relu()
dist.all_reduce(features.detach())
features.sum().backward()
assert features.eq(2).all() and images.grad.eq(1).all()

# Rank 0 is late for one call, and starts the two in another order.
tensors = [torch.ones(3), torch.ones(4)][:: 1 if rank else -1]
futures = [dist.all_reduce(tensors[0], async_op=True).get_future()]
if rank == 0:
    time.sleep(3.5)
futures.append(dist.all_reduce(tensors[1], async_op=True).get_future())
assert all(future.wait()[0].eq(2).all() for future in futures)

group = dist.new_group()
error = catch(lambda: dist.all_reduce(torch.tensor(0.25 if rank else 0), group=group))
for each in (error, pickle.loads(pickle.dumps(error))):
    assert isinstance(each, MismatchError) and isinstance(each, RuntimeError) and each.hint
    assert "rank 0 passes 1 x int64" in str(each) and "rank 1 passes 1 x float32" in str(each)
assert isinstance(catch(lambda: dist.all_reduce(torch.ones(1), group=group)), MismatchError)
