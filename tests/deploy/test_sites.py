"""The setting ``site``, and what launchers and workers decide from it without any process."""

from concurrent.futures import ThreadPoolExecutor

import pytest
from torch.distributed import HashStore

from gradsum.config import load
from gradsum.deploy.cli.arguments import parse
from gradsum.deploy.launch import serve, termination
from gradsum.deploy.launch.options import Launch
from gradsum.deploy.run import sites
from gradsum.deploy.run.machines import Machine, Round, require_agreement
from gradsum.deploy.service import addresses, planning
from gradsum.deploy.service.daemons import Service, ServicePlan
from gradsum.deploy.service.worker_environment import Layout
from gradsum.errors import ConfigError, UsageError
from gradsum.proto.codings.names import wire_of
from gradsum.scheduler.plan.policy import STATE, Policy
from gradsum.scheduler.plan.table import TensorSpec
from gradsum.worker.session.sums import require_valid

TERMS = dict.fromkeys(("release", "keys", "nodes", "compare"), "this")


def make_machines(*names):
    return [Machine(f"h{n}", "127.0.0.1", not n, 1, 1, TERMS, "", it) for n, it in enumerate(names)]


@pytest.mark.parametrize("name", ["eu-west-1a", "Rack 7", "-x", "<b>$(id)</b>", "東京", "n" * 64])
def test_a_name_stays_as_it_is(name):
    assert load({}, {"GRADSUM_SITE": name}).site == name
    for command in "run", "launch", "server":
        assert load(vars(parse([command, f"--site={name}"])), {}).site == name


@pytest.mark.parametrize("name", ["n" * 65, " east", "a\nb", "\x1b[2J"])
def test_an_invalid_name_is_refused_with_the_limit(name):
    with pytest.raises(ConfigError, match="(?s)for site .from GRADSUM_SITE.*1 to 64 printable"):
        load({}, {"GRADSUM_SITE": name})


def test_a_file_may_have_a_number_which_off_overrides(tmp_path):
    (file := tmp_path / "gradsum.toml").write_text("site = 7")
    assert load({}, {}, file).site == "7"
    assert load({}, planning.NO_SITE, file).site is None


def test_the_abbreviations_of_torchrun_keep_their_meaning():
    args = parse(["run", "--si", "SIGTERM", "--site", "east", "--stand", "a.py"])
    assert (args.site, args.words) == ("east", ["--si", "SIGTERM", "--stand", "a.py"])
    assert parse(["run", "a.py", "--site", "west"]).site is None


@pytest.mark.parametrize(
    ("site", "binds", "listeners"), [(None, ["127.0.0.1"], 2), ("east", ["a", "b"], 2)]
)
def test_the_shards_of_a_site_listen_where_the_servers_do(
    monkeypatch, tmp_path, site, binds, listeners
):
    monkeypatch.setattr("gradsum.system.machine_limits.cores", lambda: 8)
    plan = planning.plan_machine(ServicePlan(relays=1, site=site), 1, ["a", "b"])
    commands, service = [], Service(plan, {}, tmp_path, None)
    monkeypatch.setattr(service, "_spawn", lambda words, *_: commands.append(words))
    service.start_members("c:1", "launcher")
    relays = [words for words in commands if "--relay" in words]
    assert [words[words.index("--bind") + 1] for words in relays] == binds
    assert planning.count_listeners(plan) == listeners


@pytest.mark.parametrize("local", ["auto", "relay", "group", "off"])
def test_a_site_has_a_relay_and_keeps_the_setting_local(local):
    assert planning.wants_relay(local, 1, has_other_machines=True, site="east")
    assert planning.make_relay_variables(local, "east") == {}


@pytest.mark.parametrize(("least", "site", "relays"), [(0, None, 0), (1, "east", 1)])
def test_a_single_launcher_keeps_its_site_only_if_others_may_join(monkeypatch, least, site, relays):
    monkeypatch.setattr("gradsum.system.machine_limits.cores", lambda: 2)
    settings = load({"site": "east"}, {})
    launch = Launch((), Layout(2), {}, min_workers=least, serve=settings, site_settings=settings)
    launch, plan = serve.plan_service(launch, settings, ServicePlan(relays=1, site="east"), print)
    assert (plan.site, plan.relays, launch.site) == (site, relays, site)
    assert load({}, {"GRADSUM_SITE": "east", **launch.env}).site == site


def test_a_relay_on_the_network_needs_keys(monkeypatch):
    monkeypatch.setattr(addresses, "find_source", {"192.0.2.9": "192.0.2.7"}.get)
    flags = {"site": "east", "coordinator": "192.0.2.9:7700"}  # never contacted
    with pytest.raises(ConfigError, match="site 'east' would listen on 192.0.2.7 .* without keys"):
        addresses.choose_site_address(load(flags, {}))
    assert addresses.choose_site_address(load(flags | {"insecure": True}, {})) == "192.0.2.7"
    assert addresses.choose_site_address(load(flags | {"bind": "127.0.0.2"}, {})) == "127.0.0.2"


def test_a_launcher_keeps_its_relay_only_for_its_own_job():
    ann, bob = {"job": "ann-0a1b", "state": "running"}, {"job": "bob", "state": "running"}
    assert termination._runs_job(ann, "ann") and termination._runs_job({"jobs": [bob, ann]}, "ann")
    for status in None, {"job": None, "state": "idle"}, {"state": "running", "jobs": [bob]}:
        assert not termination._runs_job(status, "ann")


def test_a_machine_without_a_name_is_named():
    require_agreement(make_machines(None, None))
    require_agreement(make_machines("east", "west"))
    text = r"(?s)node 0 \(h0, .* names no site, but node 1 \(h1, .* 'east'.*on all machines"
    with pytest.raises(ConfigError, match=text):
        require_agreement(make_machines(None, "east", "west"))


@pytest.mark.parametrize(
    ("names", "is_refused"), [(("east", "west", "west"), True), (("east", "east", "west"), False)]
)
def test_every_machine_learns_that_a_site_is_split(monkeypatch, names, is_refused):
    def probe(address, token, timeout, probe=sites.probe):
        return "timed out" if address.host == "127.0.0.3" else probe(address, token, timeout)

    def meet(rank):
        meeting = Round(store, rank, 3)
        meeting.gather_machines(make_machines(*names)[rank], 60.0)
        sites.require_reachable(meeting, load({}, {}), [f"127.0.0.{1 + rank}"])

    store = HashStore()
    monkeypatch.setattr(sites, "probe", probe)
    with ThreadPoolExecutor(3) as threads:
        errors = [each.exception() for each in [threads.submit(meet, rank) for rank in range(3)]]
    text = "site 'west' must reach each other, but node 1 (h1) cannot reach node 2 (h2) at 127."
    for error in errors:
        assert (text in str(error) and "--bind" in error.hint) if is_refused else error is None


@pytest.mark.parametrize("relayed", [False, True])
def test_what_relays_refuse_a_site_refuses_by_name(relayed):
    def make_spec(wire, **policy):
        return TensorSpec("w", "float32", wire, (8192,), Policy(**policy))

    require_valid(make_spec(wire_of("int8")), relayed, "east")
    for spec in make_spec(wire_of("topk:0.1+ef")), make_spec("float32", op=STATE, root=0):
        with pytest.raises(UsageError, match=r"'w'.* sites \(this rank's is 'east'\)") as raised:
            require_valid(spec, relayed, "east")
        assert "GRADSUM_SITE=off" in raised.value.hint and raised.value.tensor == "w"
