"""The parts of ``gradsum run`` that need no process."""

import random
import threading

import pytest
from torch.distributed import HashStore

from gradsum.config import load
from gradsum.deploy.cli.arguments import parse
from gradsum.deploy.run import job_name
from gradsum.deploy.run.machines import Machine, Round, require_agreement
from gradsum.deploy.service import planning
from gradsum.deploy.service.daemons import ServicePlan, count_processes
from gradsum.errors import ConfigError

OURS = ["--keys k", "--compare", "--port_range=7000-7009", "--local off"]
THEIRS = ["--standalone", "--nproc-per 2", "--nnodes=1:4", "-m", "-r 3", "-t1", "--local-addr a"]
TERMS = dict.fromkeys(("release", "keys", "nodes", "compare"), "this")
FIRST = Machine("a", "10.0.0.1", True, 8, 1, TERMS)


@pytest.mark.parametrize("seed", range(10))
def test_options_mix_in_any_order_and_the_scripts_are_its_own(seed):
    options = random.Random(seed).sample(OURS + THEIRS, len(OURS + THEIRS))
    script = ["train.py", "--keys", "a b", "--", "--help", "--insecure"]
    args = parse(["run", *" ".join(options).split(), *script])
    assert args.words == " ".join(each for each in options if each in THEIRS).split() + script
    assert (args.keys, args.compare, args.local, args.insecure) == ("k", True, "off", None)


def test_an_unknown_option_is_not_taken_for_the_script(capsys):
    with pytest.raises(SystemExit, match="2"):
        parse(["run", "--key", "k", "train.py"])
    assert "has the option --key;" in capsys.readouterr().err


@pytest.mark.parametrize(("cores", "workers", "count"), [(2, 4, 1), (32, 4, 3), (192, 8, 8)])
def test_the_service_is_sized_from_the_cores(monkeypatch, cores, workers, count):
    monkeypatch.setattr("gradsum.system.machine_limits.cores", lambda: cores)
    assert count_processes(workers) == count


@pytest.mark.parametrize("name", TERMS)
def test_the_machine_that_differs_is_named(name):
    odd = FIRST._replace(host="b", terms=TERMS | {name: "that"})
    with pytest.raises(ConfigError, match=r"node 2 \(b, .* has that, but node 0 \(a, .* has this"):
        require_agreement([FIRST, FIRST._replace(workers=2), odd])


def test_a_machine_with_plain_torchrun_is_named():
    store = HashStore()
    store.set("gradsum/machines/read/1", "1")
    with pytest.raises(ConfigError, match="node 1 has not introduced itself"):
        Round(store, 0, 2).gather_machines(FIRST, 0.01)


@pytest.mark.parametrize("rank", [0, 1])
def test_plain_torchrun_is_recognized_without_waiting(rank):
    store = HashStore()
    store.set(f"torchelastic/role_info/{1 - rank}", "{}")
    store.set("gradsum/machines/read/1", "1")
    with pytest.raises(ConfigError, match=f"node {1 - rank} .* runs torchrun without gradsum"):
        Round(store, rank, 2).gather_machines(FIRST, 3600)


def test_a_machine_waits_for_a_late_root_longer_than_the_root_would():
    store = HashStore()
    late = threading.Timer(0.3, Round(store, 0, 2).gather_machines, [FIRST, 60])
    late.start()
    assert Round(store, 1, 2).gather_machines(FIRST, 0.01) == [FIRST, FIRST]
    late.join()


@pytest.mark.parametrize(
    ("cores", "addresses", "servers", "listeners"), [(2, 1, 1, 2), (2, 2, 2, 2), (28, 2, 4, 5)]
)
def test_each_address_gets_equally_many_servers_and_needs_no_more_ports(
    monkeypatch, cores, addresses, servers, listeners
):
    monkeypatch.setattr("gradsum.system.machine_limits.cores", lambda: cores)
    plan = planning.plan_machine(ServicePlan(relays=1), 4, ["a", "b"][:addresses])
    assert (plan.servers, planning.count_listeners(plan)) == (servers, listeners)


ONE, TWO = {"SLURM_JOB_ID": "1"}, {"SLURM_JOB_ID": "2"}


@pytest.mark.parametrize(
    ("first", "second", "rdzv_id", "name", "is_unnamed"),
    [
        ({}, {}, "none", "default", True),
        (ONE, ONE, "none", "1", True),
        (ONE, TWO, "none", "1", True),
        ({}, TWO, "none", "2", True),
        (ONE, TWO, "ann", "ann", False),
        (ONE, {"GRADSUM_JOB": "bob"}, "ann", "bob", False),
        ({"GRADSUM_JOB": "bob"}, {"GRADSUM_JOB": "eve"}, "none", "bob", False),
        ({"TORCHELASTIC_RUN_ID": "outer"}, {}, "none", "default", True),
        ({"TORCH_DISABLE_SHARE_RDZV_TCP_STORE": "1"}, {}, "none", "default", True),
    ],
)
def test_one_rendezvous_is_one_job(first, second, rdzv_id, name, is_unnamed):
    added = job_name.unify([job_name.read_name(env) for env in (first, second)], "run")
    found = set()
    for env in first, second:
        shares = str("TORCH_DISABLE_SHARE_RDZV_TCP_STORE" not in env)
        torchrun = {"TORCHELASTIC_RUN_ID": rdzv_id, "TORCHELASTIC_USE_AGENT_STORE": shares}
        torchrun |= {"RANK": "0", "WORLD_SIZE": "2", "ROLE_WORLD_SIZE": "2"}
        torchrun |= {"MASTER_ADDR": "a", "MASTER_PORT": "1", "GRADSUM_DROP_IN": "1"}
        settings = load({}, env | added | torchrun)
        found.add((settings.job, settings.unnamed, settings.run))
    assert [each[:2] for each in found] == [(name, is_unnamed)]
