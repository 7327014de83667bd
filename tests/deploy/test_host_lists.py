"""The lists, files and options of ``--hosts``, and the commands that they become."""

import random
import sys

import pytest

from gradsum.config import load
from gradsum.deploy.cli import entry_point
from gradsum.deploy.cli.arguments import parse
from gradsum.deploy.cli.hosts import describe_job
from gradsum.deploy.hosts import outcome
from gradsum.deploy.hosts.host_lists import Host, parse_list, read_file
from gradsum.deploy.hosts.inspection import compute_digest
from gradsum.deploy.hosts.job import Node
from gradsum.deploy.hosts.outcome import Failure
from gradsum.deploy.hosts.variables import adapt_for_servers, choose_forwarded
from gradsum.deploy.service import host_messages as messages
from gradsum.deploy.service.host_messages import Target
from gradsum.errors import ConfigError

NODES = [Node("a", "10.0.0.1", 29500, 7700, 8), Node("b", "fd00::2", 29500, 12345, 8)]


@pytest.mark.parametrize(
    ("text", "hosts"),
    [
        ("gpu1 slots=8\ngpu2  slots = 4 # Horovod\n", [Host("gpu1", 8), Host("gpu2", 4)]),
        ("# DeepSpeed\n\nme@gpu1\tslots=2", [Host("me@gpu1", 2)]),
        ("10.0.0.1:2222\n10.0.0.2\n", [Host("10.0.0.1", port=2222), Host("10.0.0.2")]),
        ("[fd00::1]:22 slots=2 max_slots=9\nfd00::2", [Host("fd00::1", 2, 22), Host("fd00::2")]),
    ],
)
@pytest.mark.parametrize(("encoding", "newline"), [("utf-8-sig", "\r\n"), ("utf-16", "\n")])
def test_files_as_people_save_them(tmp_path, text, hosts, encoding, newline):
    (tmp_path / "hosts").write_text(text, encoding, newline=newline)
    assert read_file(tmp_path / "hosts") == hosts


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        ("a\nb slots=0", "line 2 of .* has '0' for slots"),
        ("a slots=８", "for slots"),
        ("a b", "has 'b' after its host"),
        ("a:ssh", "for a port"),
        ("# none", "lists no host"),
        ("a\n" * 600_000, "more than 1048576 bytes"),
    ],
    ids=range(6),
)
def test_a_wrong_file_is_refused_with_its_line(tmp_path, text, cause):
    (tmp_path / "hosts").write_text(text)
    with pytest.raises(ConfigError, match=cause):
        read_file(tmp_path / "hosts")


def test_any_text_is_a_list_of_hosts_or_an_error(tmp_path):
    assert parse_list("a:4, me@b -x", "--hosts") == [Host("a", 4), Host("me@b"), Host("-x")]
    draw = random.Random(0)
    pieces = [*"a1:@[]=#, \n-'\"\x1b", "slots", "9" * 30]
    for _ in range(1000):
        text = "".join(draw.choices(pieces, k=draw.randrange(9)))
        (tmp_path / "hosts").write_text(text)
        for read in lambda: parse_list(text, "--hosts"), lambda: read_file(tmp_path / "hosts"):  # noqa: B023
            try:
                hosts = read()
            except ConfigError:
                continue
            assert hosts and all(host.destination.isprintable() for host in hosts), text
            assert all(host.destination for host in hosts), text


def describe(*words):
    head, tail = entry_point._split(list(words))
    args = parse(head, tail)
    args.words = args.words or tail
    return describe_job(head, args, load(vars(args), {}))


def test_each_machine_gets_the_users_words_without_the_values_of_variables():
    own = ["--env", "A=secret", "--verify", "--env=B=secret", "--server_hosts", "c"]
    job = describe("run", "--hosts", "a,b", *own, "--max-restarts=3", "-m", "pkg.x", "--env", "y")
    place = "--master-addr 10.0.0.1 --master-port 29500 --nnodes 2 --node-rank 1 --nproc-per-node 8"
    expected = f"run {place} --verify --max-restarts=3 -m pkg.x --env y"
    assert job.build_commands(NODES)[1] == tuple(expected.split())
    assert (job.variables["A"], job.variables["B"]) == ("secret", "secret")
    assert (job.targets[0], job.python) == (Target("module", "pkg.x"), sys.executable)


def test_a_file_of_accelerate_may_differ_and_gives_the_ranks(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    job = describe("run", "--hosts", "a,b:2", "--accelerate-config", "a.yaml", "train.py")
    assert "--nproc-per-node" not in job.build_commands([NODES[0]._replace(ranks=0)])[0]
    digests = [compute_digest(job.targets[-1])]
    for rank in 0, 1:
        (tmp_path / "a.yaml").write_text(f"machine_rank: {rank}")
        digests.append(compute_digest(job.targets[-1]))
    assert not digests[0] and digests[1] == digests[2] != ""


def test_an_elastic_job_fails_over_among_its_first_hosts():
    job = describe("launch", "--hosts", "a,b", "--", "python", "-u", "train.py", "--", "x")
    place = "--failover 10.0.0.1:7700,[fd00::2]:12345 --nnodes 2 --node-rank 0 --nproc-per-node 8"
    assert job.build_commands(NODES)[0] == tuple(
        f"launch {place} -- python -u train.py -- x".split()
    )
    assert job.targets[0] == Target("script", "train.py")
    assert job.build_commands(NODES * 32)[63][2].count(",") == 15
    with pytest.raises(ConfigError, match="a has 8 and b has 4"):
        job.build_commands([NODES[0], NODES[1]._replace(ranks=4)])


@pytest.mark.parametrize(
    ("line", "cause"),
    [
        ("run --hosts a,a x.py", "'a' is listed 2 times"),
        ("run --hosts a --server-hosts a x.py", "'a' is listed 2 times"),
        ("run --hosts a --server-hosts b:4 x.py", "have no slots"),
        ("run --hosts a --node-rank 0 x.py", "--node-rank cannot be combined"),
        ("run --hosts a --standalone x.py", "--standalone cannot be combined"),
        ("run --hosts a --rdzv-backend c10d x.py", "--rdzv-backend cannot be combined"),
        ("run --hosts a:2 --nproc-per-node 4 x.py", "exceeds the 2 slots of a"),
        ("run --hosts a --bind 10.0.0.1 x.py", "--bind cannot apply to all machines"),
        ("run --hosts a --env NOT_SET_ANYWHERE x.py", "not a variable that is set here"),
        ("run --hostfile missing x.py", "cannot read --hostfile"),
        ("run --server-hosts a x.py", "--server-hosts needs --hosts"),
        ("launch --hosts a --join x.py", "--join cannot be combined"),
        ("launch --hosts a --coordinator b x.py", "runs its own coordinator"),
        ("launch --hosts a", "nothing to run"),
    ],
)
def test_contradictions_are_refused_before_any_connection(line, cause, capsys, monkeypatch):
    monkeypatch.setattr("gradsum.deploy.hosts.controller.Controller", None)
    assert entry_point.main(line.split()) == 2
    assert cause in capsys.readouterr().err


def test_variables_of_one_machine_stay_there():
    shared = "NCCL_DEBUG TORCH_LOGS PYTORCH_ALLOC_CONF GRADSUM_LEASE GRADSUM_JOB PYTHONPATH".split()
    own = "GRADSUM_BIND GRADSUM_SITE GRADSUM_RANK TORCHELASTIC_ERROR_FILE CUDA_VISIBLE_DEVICES HOME"
    env = dict.fromkeys([*shared, *own.split()], "1")
    assert choose_forwarded(env, ["HOME"]).keys() == {*shared, "HOME"}
    settings = load({"port_range": "7710-7741", "encrypt": False, "http": "127.0.0.1:80"}, {})
    on_server = load({}, adapt_for_servers({"GRADSUM_CONFIG": "missing.toml"}, settings))
    assert (on_server.port_range, on_server.encrypt, on_server.http) == ("7710-7741", False, None)


def test_a_module_is_compared_without_an_import(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "ours/inner").mkdir(parents=True)
    (tmp_path / "ours/__init__.py").write_text("raise SystemExit")
    (tmp_path / "ours/inner/__main__.py").write_text("1")
    digest = compute_digest(Target("script", "ours/inner/__main__.py"))
    assert digest and compute_digest(Target("module", "ours.inner")) == digest
    assert not compute_digest(Target("module", "ours.missing"))
    assert compute_digest(Target("module", "gradsum.examples.stock_ddp"))


def test_messages_survive_any_division_and_any_argument():
    sent = [messages.Start(("\udcff", ""), {"a": b"\0"}, True), messages.Beat(), messages.Exited(1)]
    data, reader = b"".join(map(messages.encode, sent)), messages.Reader()
    assert [it for byte in data for it in reader.feed(bytes([byte]))] == sent


CAUSE, CONSEQUENCE = Failure("b", "", is_cause=True), Failure("a", "", is_cause=False)


@pytest.mark.parametrize(
    ("codes", "failures", "signal", "has_leader", "expected"),
    [
        ((0, 0), [], 2, False, (0, None)),
        ((1, 7), [CONSEQUENCE, CAUSE], 0, False, (7, CAUSE)),
        ((0, 7), [CAUSE], 0, False, (7, CAUSE)),
        ((1, 7), [CAUSE, CONSEQUENCE], 2, False, (7, CAUSE)),
        ((1, 0), [CONSEQUENCE], 2, False, (130, None)),
        ((6, 0), [CONSEQUENCE], 15, False, (6, None)),
        ((6, 4), [CAUSE, CONSEQUENCE], 0, False, (6, CAUSE)),
        ((0, 4), [CAUSE], 0, True, (0, None)),
        ((143, 4), [CAUSE, CONSEQUENCE], 15, True, (143, None)),
    ],
)
def test_the_exit_code_is_the_jobs(codes, failures, signal, has_leader, expected):
    by_host = dict(zip("ab", codes, strict=True))
    assert outcome.decide(by_host, failures, signal, has_leader=has_leader) == expected
