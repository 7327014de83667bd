"""The parts of ``gradsum run`` that need no process."""

import random

import pytest
from torch.distributed import HashStore

from gradsum.cli.arguments import parse
from gradsum.deploy.launch.service import count_processes
from gradsum.deploy.torchrun.machines import Machine, Round, require_agreement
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
