"""``--hosts`` starts, watches and ends a job on emulated machines, each with a real sshd."""

import json
import re
import signal
import sysconfig
from pathlib import Path

import pytest

from gradsum import __version__
from tests.e2e.sniffer import PIECE, record_packets
from tests.support.polling import until
from tests.support.processes import LIMIT
from tests.support.ssh import needs_sshd, open_ssh_cluster

pytestmark = [pytest.mark.netns, needs_sshd]
long = pytest.mark.long

WORKER = Path(__file__).with_name("hosts_worker.py")
SAVER = Path(__file__).with_name("stopped_worker.py")
WORDS = ["two words", 'it\'s "quoted"', "$(touch injected)", "--hosts", "-x", ""]
SECRET = "a value; with 'quotes' that is long enough to be found"


def wait_for_files(cluster, controller, pattern, count):
    def have_appeared():
        assert controller.running, controller.tail
        return len([*cluster.folder.glob(pattern)]) == count

    until(have_appeared, 3 * LIMIT, lambda: controller.tail)


def read_results(folder):
    return [json.loads(path.read_text()) for path in sorted(folder.glob("result-*"))]


def read_command_lines(cluster):
    lines = []
    for pid in cluster.list_processes():
        try:
            lines.append(Path(f"/proc/{pid}/cmdline").read_bytes())
        except OSError:
            continue
    return b"\n".join(lines)


def test_one_command_gets_torchruns_losses_and_shows_no_secret(tmp_path):
    """host0 is local and has no sshd. host1 is slow, prints a banner and has another name."""
    (tmp_path / "secrets").mkdir()
    with open_ssh_cluster(tmp_path, 3) as cluster:
        cluster.start_sshd(1, login="echo Welcome; printf 'no newline'; echo mail >&2; sleep 2")
        cluster.start_sshd(2)
        (tmp_path / "hostfile").write_text("# ours\r\nhost0 slots=1\r\nalias\r\n", "utf-8-sig")
        words = ["--hostfile", "hostfile", "--server-hosts", "host2", "--no-condense"]
        words += ["--env", "TOKEN", "--env=PAUSE=1", WORKER, *WORDS]
        variables = {"TOKEN": SECRET, "NCCL_DEBUG": "WARN", "GRADSUM_BIND": "10.83.0.1", "OWN": "1"}
        with record_packets(cluster.machines[0].switch) as capture:
            controller = cluster.start(0, "run", *words, **variables)
            wait_for_files(cluster, controller, "waiting-*", 2)

            def has_cpu_machine():
                query = cluster.start(1, "status", "--json", "--timeout", LIMIT)
                assert query.wait() == 0, query.tail
                return "host2" in {server["host"] for server in json.loads(query.out)["servers"]}

            until(has_cpu_machine, LIMIT, lambda: controller.tail)
            folders = [*Path(cluster.temporary).glob("gradsum-keys-*")]
            keys = {path.read_bytes().strip() for it in folders for path in it.glob("*.secret")}
            assert sorted(len([*folder.glob("*.secret")]) for folder in folders) == [1, 4, 4]
            command_lines = read_command_lines(cluster)
            (tmp_path / "resume").touch()
            assert controller.wait(3 * LIMIT) == 0, controller.tail
            cluster.wait_until_clean()
        ours = read_results(tmp_path)
        planted = b"".join(path.read_bytes() for path in (tmp_path / "secrets").iterdir())

        cluster.nodes = 2
        cluster.launchers.clear()
        cluster.launch_all("torchrun", [str(WORKER)])
        assert cluster.wait() == [0, 0], cluster.tail

    assert [each["losses"] for each in ours] == [each["losses"] for each in read_results(tmp_path)]
    assert [(each["host"], each["words"]) for each in ours] == [("host0", WORDS), ("host1", WORDS)]
    remote = ours[1]["env"]
    assert (remote["TOKEN"], remote["NCCL_DEBUG"]) == (SECRET, "WARN")
    assert not remote.keys() & {"GRADSUM_BIND", "OWN"}

    assert sorted(controller.out.splitlines()) == [
        "[alias] rank 1 is done",
        "[host0] rank 0 is done",
    ]
    assert controller.err.count("gradsum run: steps:") == 1 and "[alias] step 3\n" in controller.err
    assert "Welcome" not in controller.err and "[alias] step 0" not in controller.err

    secrets = {*keys, SECRET.encode()}
    shown = command_lines + (controller.out + controller.err).encode()
    assert len(secrets) == 5 and not any(secret in shown for secret in secrets)
    pieces = {planted[at : at + PIECE] for at in range(0, len(planted), PIECE)}
    pieces |= {secret[:PIECE] for secret in secrets}
    assert len(pieces) > 100 and not capture.dropped and not capture.find_pieces(pieces)


@long
def test_one_check_names_every_host_that_cannot_start(tmp_path):
    (tmp_path / "train.py").write_text("print('new')")
    (tmp_path / "old.py").write_text("print('old')")
    (tmp_path / "other").mkdir()
    with open_ssh_cluster(tmp_path, 9) as cluster:
        cluster.start_sshd(1, options="PubkeyAuthentication no\nPasswordAuthentication yes\n")
        cluster.start_sshd(2, is_known=False)
        cluster.start_sshd(3, login="exec sleep 600")
        cluster.start_sshd(4)
        cluster.machines[4].mount_file(tmp_path / "old.py", str(tmp_path / "train.py"))
        cluster.start_sshd(5)
        cluster.machines[5].mount_file(tmp_path / "other", sysconfig.get_path("purelib"))
        cluster.start_sshd(6, login='echo "gradsum\'s runner, release 0.1.0"; exec cat >/dev/null')
        cluster.start_sshd(7)
        cluster.machines[8].disconnect()
        hosts = ",".join(["-oProxyCommand=x", *(f"host{node}" for node in range(1, 9))])
        words = ["run", f"--hosts={hosts}", "train.py"]
        controller = cluster.start(0, *words, GRADSUM_CONNECT_TIMEOUT="30", PYTHONPATH="/nowhere")
        assert controller.wait() == 2, controller.tail
    lines = dict(re.findall(r"^  (\S+): (.*)", controller.err, re.MULTILINE))
    expected = {
        "-oProxyCommand=x": "cannot be reached",
        "host1": "Permission denied.*without asking",
        "host2": "Host key verification failed",
        "host3": "has not answered in 30 s",
        "host4": "has another 'train.py' than this machine",
        "host5": f"cannot run gradsum {__version__} .*No module named",
        "host6": f"has gradsum 0.1.0 instead of {__version__}",
        "host8": "cannot be reached",
    }
    assert lines.keys() == expected.keys(), controller.err
    assert all(re.search(expected[host], lines[host]) for host in lines), controller.err
    assert not controller.out


def start_pair(cluster, *words, **variables):
    """Start a job on host1 and host2 from host0, which does not train."""
    for node in 1, 2:
        cluster.start_sshd(node)
    return cluster.start(0, words[0], "--hosts", "host1:1,host2:1", *words[1:], **variables)


def test_the_first_failure_comes_last_with_its_host(tmp_path):
    with open_ssh_cluster(tmp_path, 3) as cluster:
        controller = start_pair(cluster, "run", "--env", "FAILING=1", WORKER)
        assert controller.wait(3 * LIMIT) == 1, controller.tail
        cluster.wait_until_clean()
    tail = controller.err.partition("host2 has failed first")[2]
    assert 'raise ValueError("this batch is broken")' in tail, controller.tail
    last = tail.splitlines()[-1]
    assert last.endswith(
        "on host2: rank 1 failed with exit code 1: ValueError: this batch is broken"
    )


@long
def test_a_launcher_that_fails_before_the_rendezvous_ends_the_others(tmp_path):
    with open_ssh_cluster(tmp_path, 3) as cluster:
        cluster.start_sshd(1)
        cluster.start_sshd(2, login="export GRADSUM_LEASE=never")
        controller = cluster.start(0, "run", "--hosts", "host1:1,host2:1", WORKER)
        assert controller.wait() == 2, controller.tail
        cluster.wait_until_clean()
    assert "invalid value 'never'" in controller.err.partition("host2 has failed first")[2]


@long
def test_a_host_that_dies_ends_a_fixed_job(tmp_path):
    with open_ssh_cluster(tmp_path, 3) as cluster:
        controller = start_pair(cluster, "run", "--env=PAUSE=1", WORKER, GRADSUM_STALL_TIMEOUT="40")
        wait_for_files(cluster, controller, "waiting-*", 2)
        cluster.lose(2)
        assert controller.wait(3 * LIMIT) == 4, controller.tail
        cluster.wait_until_clean([1])
    assert controller.err.endswith("has failed on host2: it has been silent for 40 s\n")


def start_saver(cluster, **variables):
    command = ["--", "python", SAVER, "nodes", cluster.folder]
    return cluster.start(0, "launch", "--hosts", "host1:1,host2:1", *command, **variables)


def require_saved(cluster):
    """Check that the same command resumes after the steps that were taken before the end."""
    words = ["--hosts", "host1:1,host2:1", "--env", "STEPS=1000", SAVER, "nodes", cluster.folder]
    again = cluster.start(1, "launch", *words, SAVED="saved-1")
    assert again.wait(3 * LIMIT) == 0, again.tail
    assert int(re.search(r"from (\d+):", again.out)[1]) >= 3, again.tail


@long
@pytest.mark.parametrize("ending", ["SIGKILL", "SIGINT", "SIGTERM", "cut"])
def test_any_end_of_the_command_saves_the_job_and_leaves_no_process(tmp_path, ending):
    with open_ssh_cluster(tmp_path, 3) as cluster:
        for node in 1, 2:
            cluster.start_sshd(node, login=f"export SAVED=saved-{node}")
        limit = {"GRADSUM_STALL_TIMEOUT": "40"} if ending == "cut" else {}
        controller = start_saver(cluster, **limit)
        wait_for_files(cluster, controller, "training-*", 2)
        assert "the job ends with this command" in controller.err
        if ending == "cut":
            cluster.lose(0)
            until(lambda: not [*Path(cluster.temporary).glob("gradsum-keys-*")], LIMIT, "it ends")
        else:
            number = signal.Signals[ending]
            controller.send_signal(number)
            assert controller.wait() == (-number if ending == "SIGKILL" else 128 + number)
            cluster.wait_until_clean()
        require_saved(cluster)


@long
def test_a_machine_that_shuts_down_is_not_signaled_twice(tmp_path):
    """All of its processes get SIGTERM, and a second one would kill its workers."""
    with open_ssh_cluster(tmp_path, 3) as cluster:
        for node in 1, 2:
            cluster.start_sshd(node, login=f"export SAVED=saved-{node}")
        controller = start_saver(cluster)
        wait_for_files(cluster, controller, "training-*", 2)
        for node in 1, 2:
            cluster.machines[node].signal_processes(signal.SIGTERM)
        controller.wait()
        cluster.wait_until_clean()
        for node in 1, 2:
            cluster.start_sshd(node, login=f"export SAVED=saved-{node}")
        require_saved(cluster)


@long
@pytest.mark.parametrize("lost", [1, 3], ids=["the coordinator's", "another"])
def test_an_elastic_job_outlives_a_host_that_dies(tmp_path, lost):
    script = tmp_path / "slow.py"
    script.write_text(SAVER.read_text().replace('"1000"', '"150"'))
    with open_ssh_cluster(tmp_path, 5) as cluster:
        for node in range(1, 5):
            cluster.start_sshd(node, login=f"export SAVED=saved-{node}")
        words = [
            "--hosts",
            "host1,host2,host3",
            "--server-hosts",
            "host4",
            script,
            "nodes",
            tmp_path,
        ]
        controller = cluster.start(0, "launch", *words, GRADSUM_CONNECT_TIMEOUT="40")
        wait_for_files(cluster, controller, "training-*", 3)
        cluster.lose(lost)
        assert controller.wait(3 * LIMIT) == 0, controller.tail
        cluster.wait_until_clean([node for node in range(5) if node != lost])
    assert f"host{lost}: it has been silent for 40 s" in controller.err
    assert "the leader has finished" in controller.err


@long
def test_64_hosts_are_contacted_at_once(tmp_path):
    """No login proceeds before all have arrived."""
    count = 64
    wait = f'until [ "$(ls {tmp_path}/logins | wc -l)" = {count} ]; do sleep 1; done'
    (tmp_path / "logins").mkdir()
    with open_ssh_cluster(tmp_path, 2) as cluster:
        cluster.start_sshd(1, login=f"touch {tmp_path}/logins/$$; {wait}; echo all >&2; exit 3")
        hosts = ",".join(f"alias{number}" for number in range(count))
        controller = cluster.start(0, "run", "--hosts", hosts, WORKER)
        assert controller.wait(2 * LIMIT) == 2, controller.tail
    assert f"{hosts.replace(',', ', ')}: cannot run gradsum {__version__} (all)" in controller.err
