"""Every public member of the installed torch's ProcessGroup and Work works, or names a remedy."""

import inspect
import random
import re
from datetime import timedelta

import pytest
import torch
import torch.distributed as dist
from torch.distributed import HashStore, ProcessGroup

import gradsum.torch
from gradsum.errors import PeerLost, UsageError
from gradsum.worker.compat.c10d import find_hook_operation
from gradsum.worker.data_parallel.backend import devices
from gradsum.worker.data_parallel.backend.open_calls import OpenCall
from gradsum.worker.data_parallel.backend.sealed.requests import READERS
from gradsum.worker.data_parallel.backend.work import CarriedWork, ChainedWork, HostWork
from tests.support.process_groups import KEPT, process_group

CPU = torch.device("cpu")
COLLECTIVE = re.compile(r"Tensor.*\) -> \S*Work\b")  # test_process_group.py lists these


def list_members(kind):
    return [
        name
        for name, member in vars(kind).items()
        if name[0].islower() and not COLLECTIVE.search(inspect.getdoc(member) or "")
    ]


@pytest.fixture
def world(monkeypatch):
    monkeypatch.setattr(devices, "_count_gpus", lambda: 0)
    with process_group("gradsum", HashStore(), 0, 1):
        yield dist.group.WORLD
    gradsum.shutdown()


def splits(group):
    KEPT.append(child := group.split_group([0], group_name="child", group_desc="a part"))
    child.allreduce([torch.ones(1)]).wait()
    return (child.name(), child.group_name, child.group_desc) == ("gradsum", "child", "a part")


def calls_hooks(group, kind):
    names = []
    getattr(group, f"register_{kind}_hook")(1, lambda call: names.append(call.name.name))
    dist.all_reduce(torch.ones(1))
    dist.broadcast(torch.ones(1), 0)
    getattr(group, f"unregister_{kind}_hook")(1)
    dist.all_reduce(torch.ones(1))
    return names == ["ALLREDUCE", "BROADCAST"]


def sets_the_timeout(group):
    group.set_timeout(timedelta(seconds=77))
    work = dist.all_reduce(torch.ones(1), async_op=True)
    if not hasattr(dist.Work, "timeout"):  # the name is free for the script
        assert not hasattr(work, "timeout")
        work.timeout = work.wait_timeout
    return work.timeout == timedelta(seconds=77)


GROUP = {
    "rank": lambda group: group.rank() == 0,
    "size": lambda group: group.size() == 1,
    "name": lambda group: group.name() == "gradsum",
    "group_name": lambda group: group.group_name == "0",
    "group_desc": lambda group: group.group_desc == "default_pg",
    "options": lambda group: group.options.backend == "gloo",
    "bound_device_id": lambda group: group.bound_device_id is None,
    "use_pg_for_symm_mem_rendezvous": lambda group: not group.use_pg_for_symm_mem_rendezvous,
    "supports_reconfigure": lambda group: not group.supports_reconfigure,
    "supports_completion_hooks": lambda group: not group.supports_completion_hooks,
    "get_group_store": lambda group: group.get_group_store().add("key", 2) == 2,
    "get_backend": lambda group: group.get_backend(CPU).name() == "gloo",
    "boxed": lambda group: ProcessGroup.unbox(group.boxed()) is group,
    "barrier": lambda group: group.barrier().wait(),
    "monitored_barrier": lambda group: group.monitored_barrier(timedelta(seconds=60)) is None,
    "abort": lambda group: group.abort() is None,
    "shutdown": lambda group: group.shutdown() is None and not gradsum.is_initialized(),
    "set_timeout": sets_the_timeout,
    "split_group": splits,
    "register_pre_hook": lambda group: calls_hooks(group, "pre"),
    "register_post_hook": lambda group: calls_hooks(group, "post"),
}
SAME = {
    "unbox": "boxed",
    "unregister_pre_hook": "register_pre_hook",
    "unregister_post_hook": "register_post_hook",
}
OF_THE_BACKEND = """supports_window new_window supports_abort_hooks register_abort_hook
    unregister_abort_hook""".split()


@pytest.mark.parametrize("name", list_members(ProcessGroup))
def test_a_member_of_a_group(world, name):
    if check := GROUP.get(SAME.get(name, name)):
        assert check(world)
    elif name in OF_THE_BACKEND:
        assert getattr(world, name) == getattr(world._get_backend(CPU), name)
    else:
        with pytest.raises(UsageError, match=rf"{name}\(\) is not supported.*\n.*new_group"):
            getattr(world, name)()


def create_carried(tensor, failure=None):
    work = CarriedWork("all_gather", [tensor])
    work.complete(failure)
    return work


STARTS = {
    "sum": lambda tensor: dist.all_reduce(tensor, async_op=True),
    "carried": create_carried,
    "chained": lambda it: ChainedWork(dist.broadcast(it, 0, async_op=True), lambda: [it]),
    "host": lambda it: HostWork(dist.broadcast(it, 0, async_op=True), [(it, it)]),
}
WORK = {
    "wait": lambda work: work.wait() is True,
    "is_completed": lambda work: work.wait() and work.is_completed(),
    "is_success": lambda work: work.wait() and work.is_success(),
    "exception": lambda work: work.exception() is None,
    "synchronize": lambda work: work.synchronize() is None and work.is_completed(),
    "block_current_stream": lambda it: it.block_current_stream() is None and it.is_completed(),
    "result": lambda work: work.result()[0].item() == 3,
    "get_future": lambda work: work.get_future().wait()[0].item() == 3,
    "get_future_result": lambda work: work.get_future_result().wait() == 0,
    "boxed": lambda work: dist.Work.unbox(work.boxed()) is work,
}


@pytest.mark.parametrize("name", list_members(dist.Work))
def test_a_member_of_a_work(world, name):
    for kind, start in STARTS.items():
        work = start(torch.tensor([3.0]))
        if check := WORK.get(SAME.get(name, name)):
            assert check(work), kind
        elif (kind, name) != ("sum", "timeout"):  # see sets_the_timeout
            with pytest.raises(UsageError, match="hint: "):
                getattr(work, name)()


def test_the_result_of_a_failed_call_is_an_error_code():
    assert create_carried(torch.ones(1), PeerLost("lost")).get_future_result().wait() == 2


def test_a_sum_appears_in_the_profiler(world):
    with torch.profiler.profile(activities=[torch.profiler.ProfilerActivity.CPU]) as recording:
        dist.all_reduce(torch.ones(1))
    assert [event.name for event in recording.events()].count("gradsum::all_reduce") == 1


@pytest.mark.skipif(torch.__version__ < "2.16", reason="older versions split only with a GPU")
def test_a_split_group_is_registered_once(world):
    KEPT.append(group := dist.split_group(split_ranks=[[0]]))
    assert (group.name(), dist.get_process_group_ranks(group)) == ("gradsum", [0])
    dist.destroy_process_group(group)
    assert not any(group in each for each in dist.distributed_c10d._world.tags_to_pg.values())


def test_calls_overlap_exactly_if_they_share_an_element():
    rng, memory = random.Random(0), torch.arange(40)

    def draw():
        starts = rng.choices(range(40), k=rng.randint(1, 4))
        views = [memory[start : start + rng.randint(0, 6)] for start in starts]
        call = OpenCall("", frozenset(), None)
        call.set_tensors(views)
        return call, set(torch.cat(views).tolist())

    for _ in range(500):
        (first, first_elements), (second, second_elements) = draw(), draw()
        assert bool(first.select_overlapping([second])) == bool(first_elements & second_elements)


def one():
    return torch.ones(4)


@pytest.mark.parametrize(
    ("method", "arguments"),
    [
        ("allreduce", ([one()],)),
        ("allreduce_coalesced", ([one()],)),
        ("allgather", ([[one()]], [one()])),
        ("all_gather_single", (one(), one())),
        ("allgather_coalesced", ([[one()]], [one()])),
        ("all_gather_single_coalesced", ([one()], [one()])),
        ("reduce_scatter_single", (one(), one())),
        ("reduce_scatter_single_coalesced", ([one()], [one()])),
        ("all_to_all_single", (one(), one(), [], [])),
    ],
)
def test_hooks_know_a_method_by_the_name_that_gloo_gives_it(method, arguments):
    names = []
    with process_group("gloo", HashStore(), 0, 1):
        group = dist.group.WORLD
        group.register_pre_hook(1, lambda call: names.append(call.name))
        getattr(group, method)(*arguments).wait()
    assert names == [find_hook_operation(method)]


def test_hooks_know_every_method_that_gradsum_can_run():
    assert all(find_hook_operation(method).name != "UNKNOWN" for method in READERS)


def test_a_coalesced_sum_on_the_servers_has_its_own_name(world):
    names = []
    world.register_pre_hook(1, lambda call: names.append(call.name.name))
    world.allreduce_coalesced([one(), one()]).wait()
    assert names == ["ALLREDUCE_COALESCED"]
