"""``gradsum run``: starts a service that fits each rendezvous of torchrun.

The coordinator runs on the endpoint's machine, or on node 0 if that machine has no workers. It
moves if the others cannot connect to it there. The daemons stay across torchrun's restarts, unless
the size of the job changes. If ``--coordinator`` names that of a separate service, on any machine,
only servers and relays are started.
"""

from __future__ import annotations

import atexit
import os
import socket
import sys
import time
import uuid
from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any, Final

from gradsum import __version__
from gradsum.deploy.run import agent, job_name, routes, sites
from gradsum.deploy.run.accelerate_default import DefaultFileNote
from gradsum.deploy.run.failures import describe_failure
from gradsum.deploy.run.keeper import Keeper
from gradsum.deploy.run.last_status import wait_for_readers
from gradsum.deploy.run.machines import Machine, Round
from gradsum.deploy.run.summary import describe_run
from gradsum.deploy.run.termination import Termination, read_limit
from gradsum.deploy.run.waiting import choose_waiting
from gradsum.deploy.service import (
    addresses,
    idle_relays,
    leftovers,
    network,
    outer_address,
    planning,
    separate_service,
    unmodified_scripts,
    worker_environment,
)
from gradsum.deploy.service.addresses import LOOPBACK
from gradsum.deploy.service.daemons import ServicePlan, count_processes, fetch_status
from gradsum.deploy.service.host_messages import Met
from gradsum.deploy.service.host_reports import get_reports
from gradsum.deploy.service.job_note import JobAnnouncer
from gradsum.deploy.service.kill_rules import Cause, Countdown
from gradsum.deploy.service.local_jobs import PREFIX
from gradsum.deploy.service.node import NodeDirectory
from gradsum.deploy.service.output import Console
from gradsum.deploy.service.own_job import add_owner, fetch_own_status
from gradsum.deploy.service.temp_directory import scratch
from gradsum.deploy.terminal_text import printable
from gradsum.errors import GradsumError
from gradsum.proto.address import (
    DEFAULT_PORT,
    Address,
    AddressUnavailable,
    is_loopback,
    parse_addresses,
)
from gradsum.proto.limits import PROTOCOL
from gradsum.proto.shard_limits import require_ports
from gradsum.proto.transport import private_key
from gradsum.proto.transport.interfaces import CHOSEN
from gradsum.proto.transport.keys import keys_of
from gradsum.proto.transport.own_ports import MAPPING
from gradsum.proto.transport.ports import can_listen
from gradsum.settings import exit_record
from gradsum.settings.runs import FALLBACK_VARIABLE, NAME_VARIABLE, RUN_VARIABLE, make_id
from gradsum.settings.service_settings import refuse_coordinator_flags
from gradsum.settings.table import Settings
from gradsum.strict import describe_ending
from gradsum.system.service_notify import VARIABLE

LINGER: Final = 30.0
"""Seconds for which the service outlives this machine's workers: torchrun's grace on the others."""

STALL_WARNING: Final = 60.0
"""The default of that setting, since healthy ranks wait while one evaluates or saves."""


def run(
    words: Sequence[str], settings: Settings, variables: Mapping[str, str], verbose: bool
) -> int:
    """Run torchrun with the arguments ``words``, and add ``variables`` for all its processes."""
    if get_reports().has_runner:  # the host's slots and the user's options follow, and replace it
        words = [f"--nproc-per-node={max(agent.count_gpus(), 1)}", *words]
    workers = agent.count_workers(words)
    inherited = os.environ.keys() - worker_environment.clean(os.environ).keys() - {"GRADSUM_JOB"}
    os.environ.update(variables)
    for name in filter(lambda name: name.startswith("GRADSUM_"), inherited):
        del os.environ[name]
    if settings.origin("stall_warning") == "default" and settings.stall_timeout > STALL_WARNING:
        os.environ["GRADSUM_STALL_WARNING"] = str(STALL_WARNING)
    os.environ.update(choose_waiting(words, settings))
    with scratch(PREFIX) as folder:
        machine = _LocalMachine(settings, workers, folder, verbose, read_limit(words))
        os.environ.update(unmodified_scripts.prepare_workers(os.environ, override=True))
        os.environ["GRADSUM_DROP_IN"] = "1"
        try:
            _run_job(words, machine, settings)
        except Exception as error:
            code = machine.termination.judge(error)
            if code is None:
                machine.require_no_stop()  # torchrun would report the workers as failed
                raise
            return code
        return machine.termination.judge(None) or 0


def _run_job(words: Sequence[str], machine: _LocalMachine, settings: Settings) -> None:
    has_finished = False
    try:
        agent.run_torchrun(words, machine, _note)
        machine.require_no_wrong_result()
        has_finished = not machine.termination.have_all_left
        if unused := unmodified_scripts.describe_unused_service([os.environ], True, "it"):
            _note(unused)
            if settings.verify:
                _note("verify: no call was checked, since no worker has used the service")
    except Exception as error:
        if get_reports().has_runner:
            get_reports().send(describe_failure(error, os.environ))
        raise
    finally:
        machine.close(has_finished)


def _note(*lines: str) -> None:
    console = Console(sys.stderr.buffer, sys.stderr.buffer, command="run")
    for line in lines:
        console.note(printable(line))


def _admits_spare_machines(bind: str) -> bool:
    """Return whether the user could add a machine by hand, which the keys of --hosts rule out."""
    return not is_loopback(bind) and not get_reports().has_runner


def _find_live_ranks(status: Mapping[str, Any], lease: float) -> set[int]:
    """Return the ranks that are still in the job of a coordinator's status, and send heartbeats."""
    present = (each for each in status["members"] if each["state"] in ("here", "joined"))
    return {each["rank"] for each in present if each["age"] < lease}


class _LocalMachine:
    """This machine's daemons, and the variables that lead its workers to them."""

    def __init__(
        self, settings: Settings, workers: int, folder: Path, verbose: bool, limit: float | None
    ) -> None:
        self._settings, self._workers = settings, workers
        self._folder, self._verbose = folder, verbose
        excluded = {*settings.unknown, VARIABLE}
        clean = worker_environment.clean(os.environ)
        self._env = {name: value for name, value in clean.items() if name not in excluded}
        self._key = private_key.create_variables(settings)  # if it runs the coordinator
        self._node = NodeDirectory(folder)
        self._announcer = JobAnnouncer(folder, settings, _note)
        self._accelerate_note = DefaultFileNote(_note)
        self.termination = Termination(self._node, limit, settings.stall_timeout, _note)
        self._keeper: Keeper | None = None
        self._coordinator = ""
        self._separate: str | None = None  # a separate coordinator on one of the job's machines
        self._grace_ends = time.monotonic() + separate_service.GRACE
        self._port = DEFAULT_PORT
        self._inner: Address | None = None  # to which --coordinator leads through NAT
        self._attempt: int | None = None  # that has placed the coordinator for these machines
        self._has_one_listener = False  # its port is in use on the servers' network
        self._obstacle = ""  # why some machine does not reach it
        self._id = uuid.uuid4().hex
        self._choice: network.Choice | None = None
        self._launchers: set[str] = set()  # of the round that has made that choice
        self._other_ranks: set[int] = set()  # for which this machine keeps its daemons
        self._readers: set[str] = set()  # other hosts that ask this machine's coordinator

    @property
    def keeper(self) -> Keeper | None:
        """The keeper of this machine's daemons, from the first round on."""
        return self._keeper

    def prepare(self, endpoint: str | None, local_address: str | None, nodes: range) -> None:
        """Check the keys before torchrun waits for other machines."""
        settings = self._settings
        self._nodes, self._endpoint = nodes, endpoint
        self._job = job_name.read_name(os.environ)
        self._store_host, self._outer = endpoint, None
        if local_address and (found := addresses.look_up(local_address)):
            if not can_listen(found, 0):  # torchrun only announces it, so it may be behind NAT
                local_address, self._outer = None, found
        self._selections = [] if local_address else network.read_selections(settings, os.environ)
        self._bind = addresses.read_bind(settings) or local_address
        if settings.coordinator:
            self._endpoint, self._port = parse_addresses(settings.coordinator, "--coordinator")[0]
        elif nodes[-1] == 1 and not (settings.keys or settings.insecure):
            self._endpoint, self._bind = LOOPBACK, addresses.read_bind(settings)
        addresses.require_protection(settings, self._describe().address)

    def _describe(self) -> Machine:
        settings, nodes = self._settings, self._nodes
        endpoint = addresses.look_up(self._endpoint) if self._endpoint else None
        chosen = addresses.look_up(self._bind) or self._bind if self._bind else None
        address = chosen or addresses.find_source(endpoint or addresses.ANY_REMOTE) or LOOPBACK
        keys = keys_of(settings, "worker")
        public = keys and (keys.pinned("coordinator"), keys.pinned("server"))
        terms = {
            "release": f"gradsum {__version__} (protocol {PROTOCOL})",
            "keys": f"keys with the fingerprint {make_id(public)[:8]}" if keys else "no keys",
            "nodes": f"--nnodes {nodes[0]}" + (f":{nodes[-1]}" if len(nodes) > 1 else ""),
            "compare": "--compare" if settings.compare else "no --compare",
            "compare_all": "--compare-all" if settings.compare_all else "no --compare-all",
            "verify": "--verify" if settings.verify else "no --verify",
            "collectives": f"--collectives {settings.collectives}",
            "division": "--divide-last" if settings.divide_last else "--no-divide-last",
        }
        sizes = self._workers, count_processes(self._workers)
        host = socket.gethostname()
        is_endpoint = addresses.is_own(endpoint) or self._inner is not None
        return Machine(host, address, is_endpoint, *sizes, terms, self._id, settings.site)

    def _find_outer_addresses(self, has_store: bool) -> None:
        """Find out whether the endpoint and ``--coordinator`` lead to this machine through NAT."""
        store = addresses.look_up(self._store_host) if has_store and self._store_host else None
        if store and not addresses.is_own(store):
            self._outer = self._outer or store
        if self._settings.coordinator and self._keeper is None:
            self._inner = outer_address.claim_coordinator(
                self._settings, self._settings.coordinator
            )
            self._port = self._port if self._inner is None else self._inner.port

    def announce_job(self) -> None:
        """Print the job's name once the workers have learned it."""
        self._announcer.poll(self._node.path)
        self._accelerate_note.poll(self._node.path)

    def require_no_wrong_result(self) -> None:
        """Raise StrictError if ``strict`` or ``verify`` has ended the last round's workers."""
        if self._node.has_wrong_result:
            text = "see the output of the workers, which do not start again"
            raise describe_ending(self._settings, text, is_unverified=self._node.is_unverified)

    def require_no_stop(self) -> None:
        """Raise GradsumError if ``gradsum stop`` has ended the last round's workers."""
        if self._node.is_stopped:
            text = "the job was stopped by the command gradsum stop, so it does not start again"
            raise GradsumError(text, hint="to resume it, run the same command on all machines")

    def begin_round(self, meeting: Round, *, has_store: bool) -> None:
        """Agree on the service with the other machines, and start this one's part."""
        self._find_outer_addresses(has_store)
        settings, own = self._settings, self._describe()
        timeout = max(settings.start_timeout, meeting.store_timeout)  # no less than torchrun's
        if settings.origin("connect_timeout") != "default":
            timeout = settings.connect_timeout
        machines = meeting.gather_machines(own, timeout)
        self._name_job(meeting)
        remote = next((each.address for each in machines if not is_loopback(each.address)), None)
        bind = addresses.leave_loopback(own.address, remote) if remote else own.address
        addresses.require_protection(settings, bind)
        is_spread, site = len(machines) > 1, self._choose_site(machines)
        relays = planning.wants_relay(
            settings.local, own.workers, has_other_machines=is_spread, site=site
        )
        plan = ServicePlan(relays=int(relays), verbose=self._verbose, site=site)
        plan = add_owner(plan, self._id)
        is_new = self._launchers != {each.launcher for each in machines}
        choice = self._choose_network(meeting, bind)
        plan = choice.apply(plan, own.workers, settings, is_given=self._bind is not None)
        host = next((rank for rank, each in enumerate(machines) if each.is_endpoint), None)
        external = self._find_separate_coordinator(meeting, host, bind)
        if external:
            refuse_coordinator_flags(settings)
            host = None
        if choice.is_closed and not external:  # which may wait for a number of servers
            plan = replace(plan, servers=0)
        if is_spread and not external:
            plan = idle_relays.add_servers(plan, own.workers, settings, self._env)
        plan = idle_relays.offer_threads(plan, own.workers, settings, self._env)
        require_ports(settings.port_range, planning.count_listeners(plan))
        if site:
            self._check_site(meeting, plan, is_new)
        servers = sum(meeting.gather("servers", plan.servers))
        workers = sum(each.workers for each in machines)
        options = ("--workers", str(workers), "--servers", str(servers))
        hosting = planning.add_coordinator(plan, settings, options)
        places = routes.list_places(meeting, settings, hosting, host, has_store=has_store)
        if external:
            address = external
        else:
            host, address = self._place_coordinator(meeting, hosting, places, bind, timeout)
        first = sum(each.workers for each in machines[: meeting.rank])
        others = {*range(first), *range(first + own.workers, workers)}
        self._other_ranks = others
        self._readers = {each.host for each in machines if host == meeting.rank} - {own.host}
        if host != meeting.rank:
            self._keep(replace(plan, coordinator=address))
        self._coordinator = address
        self._announcer.record_start(address)
        for name in CHOSEN, MAPPING, private_key.VARIABLE:  # of an earlier round
            os.environ.pop(name, None)
        if host == meeting.rank:
            os.environ.update(private_key.tie_to(self._key, address))
        os.environ.update(
            plan.variables | addresses.choose_gloo_interface(bind, os.environ),
            GRADSUM_COORDINATOR=address,
            GRADSUM_NODE=self._node.renew(),
            **self._node.run_notes.variables,
            **planning.declare_listeners(plan, settings.port_range),
        )
        os.environ.update(self.termination.begin_round())
        if get_reports().has_runner:
            os.environ[exit_record.VARIABLE] = f"{self._node.path}/exit-{exit_record.LOCAL_RANK}"
            get_reports().send(Met(address))
        if relays and not site:
            os.environ.update(planning.make_relay_variables(settings.local))
        elif settings.local == "auto":
            os.environ.pop("GRADSUM_LOCAL", None)

    def _find_separate_coordinator(self, meeting: Round, host: int | None, bind: str) -> str | None:
        """Return the coordinator's address for this machine, unless the job starts it. Collective.

        ``host`` is the node that has that address, if one has. The first round decides, so that no
        launcher takes the port of a separate coordinator while that is being restarted.
        """
        settings = self._settings

        def find() -> str | None:
            if not settings.coordinator or self._coordinator:
                return self._separate
            if host is None:
                if separate_service.is_of_other_launcher(settings, settings.coordinator):
                    _note(
                        f"warning: {settings.coordinator} is the coordinator of another launcher, "
                        "which ends with its job; remove --coordinator and GRADSUM_COORDINATOR, so "
                        "that this job starts its own, or name one that gradsum coordinator has "
                        "started"
                    )
                return None
            own = separate_service.list_own_addresses(settings.coordinator, bind)
            candidates = own if self._inner is None else [self._inner]
            found = separate_service.find_coordinator(settings, candidates, self._grace_ends)
            if found:
                _note(f"using the separate coordinator at {found}, which keeps running")
            return found

        found: str | None = meeting.broadcast("separate coordinator", host or 0, find)
        if host is None:
            return self._separate or settings.coordinator
        if found is None:
            return None
        if settings.coordinator and host != meeting.rank:
            found = settings.coordinator
        elif settings.coordinator and len(parse_addresses(settings.coordinator)) > 1:
            found = settings.coordinator  # it may move to the other addresses
        self._separate = found
        return found

    def _choose_site(self, machines: Sequence[Machine]) -> str | None:
        """Return this machine's site if the job has several, and tell workers and daemons."""
        site = self._settings.site
        if site is None:
            return None
        has_several = sites.has_several_sites(machines)
        for env in os.environ, self._env:
            env.update({"GRADSUM_SITE": site} if has_several else planning.NO_SITE)
        if not has_several and len(machines) > 1 and machines[0].launcher == self._id:
            _note(f"all machines are in site {site!r}, so the job runs as without --site")
        return site if has_several else None

    def _check_site(self, meeting: Round, plan: ServicePlan, is_new: bool) -> None:
        """Probe the other machines of this site, unless an earlier round has done so."""
        if any(meeting.gather("news", is_new)) and not sites.has_probed(meeting):
            if self._keeper and self._settings.port_range:
                self._keeper.close()  # the probes need its ports
            sites.require_reachable(meeting, self._settings, plan.spread)

    def _name_job(self, meeting: Round) -> None:
        """Give the workers and relays of all machines the same job."""
        seen = meeting.gather("job", (self._job, os.environ.get(NAME_VARIABLE)))
        names = [job_name.JobName(*job) for job, _ in seen]
        new_name = make_id(meeting.machines[0].launcher)[:12]
        os.environ[NAME_VARIABLE] = next((name for _, name in seen if name), new_name)
        variables = job_name.unify(names, run=meeting.machines[0].launcher)
        chosen = variables.get(job_name.JOB_VARIABLE)
        if self._job.origin == job_name.JOB_VARIABLE and chosen != self._job.name:
            _note(f"warning: the job is {chosen!r}, since GRADSUM_JOB says so on a lower node")
        for env in os.environ, self._env:
            for name in job_name.JOB_VARIABLE, FALLBACK_VARIABLE, RUN_VARIABLE:
                env.pop(name, None)
            env.update(variables)
        self._env.pop(RUN_VARIABLE, None)  # a relay serves its machine's workers in any run

    def _choose_network(self, meeting: Round, default: str) -> network.Choice:
        """Return the addresses of this machine's servers, and print them if they are new."""
        launchers = {each.launcher for each in meeting.machines}
        if self._choice and (launchers == self._launchers or meeting.has_gathered("probes")):
            return self._choice
        if self._keeper and self._settings.port_range:
            self._keeper.close()  # the probes need its ports
        choice = network.choose(self._settings, self._selections, default, meeting.gather)
        choice = routes.check_servers(meeting, self._settings, choice, self._outer)
        is_alone = len(launchers) == 1 and is_loopback(default) and choice.addresses == (default,)
        if choice != self._choice and not is_alone:
            for line in choice.describe():
                _note(line)
        self._choice, self._launchers, self._attempt = choice, launchers, None
        return choice

    def _place_coordinator(
        self,
        meeting: Round,
        plan: ServicePlan,
        places: Sequence[routes.Place],
        bind: str,
        timeout: float,
    ) -> tuple[int, str]:
        """Start the coordinator at the first place that all machines reach, or else at the last.

        Return its node, and its address for this machine. It stays there when the same machines
        restart, since some of them may only read the outcome of an earlier round.
        """
        attempts = range(len(places)) if self._attempt is None else [self._attempt]
        for attempt in attempts:
            (host, port), name = places[attempt], f"coordinator {attempt}"
            start = partial(self._host, plan, bind, port, timeout)
            inner, identity, offered = meeting.broadcast(name, host, start)
            is_host = host == meeting.rank
            found = inner if is_host else routes.find_coordinator(self._settings, offered, identity)
            reached = meeting.gather(f"{name} reached", found)
            if all(reached) or attempt == attempts[-1]:
                break
            if is_host and self._keeper is not None:
                self._keeper.close()
        self._attempt, self._obstacle = attempt, ""
        if not all(reached):  # a firewall may yet open, or the script may need no service
            self._obstacle = routes.describe_unreached(meeting, reached.index(None), host, offered)
            _note(f"warning: {self._obstacle}")
        elif is_host and inner != self._coordinator and _admits_spare_machines(bind):
            public = reached[host - 1]  # as another machine has reached it
            options = "--keys DIR" if self._settings.keys else "--bind ADDRESS --insecure"
            command = f"gradsum server --coordinator {public} {options}"
            _note(f"CPU machines can join with {command}")
        return host, found or (self._coordinator if self._coordinator in offered else inner)

    def _host(
        self, plan: ServicePlan, host: str, port: int | None, timeout: float
    ) -> tuple[str, str | None, list[str]]:
        """Run the coordinator too. Return its address, its ID, and the addresses for others.

        It also listens on the servers' network. By default, any port will do.
        """
        settings = self._settings
        keys_of(settings, "coordinator")
        host = host if self._inner is None else self._inner.host
        where = Address(host, port or self._port)
        others = () if self._has_one_listener else routes.list_other_hosts(settings, plan, where)
        try:
            keeper = self._keep(replace(plan, coordinator=str(where), coordinator_hosts=others))
            address = keeper.wait_for_address(timeout)
        except AddressUnavailable:
            if others and can_listen(*where):
                self._has_one_listener = True
                return self._host(plan, host, port, timeout)
            if settings.coordinator or not where.port:
                raise
            self._port = self._port if port else 0
            return self._host(plan, host, None, timeout)
        identity = None if is_loopback(host) else routes.identify_coordinator(settings, address)
        return address, identity, routes.list_routes(settings, keeper.plan, address, self._outer)

    def _keep(self, plan: ServicePlan) -> Keeper:
        """Return a keeper that runs ``plan``, after stopping one that runs another."""
        keeper = self._keeper
        if keeper is None or keeper.plan != plan or not keeper.is_running:
            if keeper is not None:
                keeper.close()
            key = self._key if plan.coordinator_options else {}
            keeper = self._keeper = Keeper(plan, self._env | key, self._folder)
        return keeper

    def _wait_for_others(self, plan: ServicePlan, has_finished: bool) -> dict[str, Any] | None:
        """Wait until the job has ended, and return its last status.

        torchrun's exit barrier gives up after 300 s, and lets the other machines go on. So if this
        one ``has_finished``, LINGER starts only when their workers have left the job.
        """
        settings = self._settings
        start = time.monotonic()
        deadline = start + LINGER
        countdown: Countdown | None = None
        has_said = False
        while True:
            status = fetch_own_status(settings, self._coordinator, plan)
            now = time.monotonic()
            if status is None or status.get("state") != "running":
                return status
            has_others = bool(self._other_ranks & _find_live_ranks(status, settings.lease))
            if self.termination.signals:
                countdown = countdown or self.termination.start_countdown()
                if not self._may_stay(countdown, status, has_others):
                    return status
            elif has_finished and has_others:
                deadline = now + LINGER
            elif now > deadline:
                return status
            if has_others and not has_said and now - start > settings.stall_warning:
                _note("the workers here have exited; serving the rest of the job")
                has_said = True
            time.sleep(1.0 if has_said else 0.1)

    def _may_stay(self, countdown: Countdown, status: Mapping[str, Any], has_others: bool) -> bool:
        """Return whether the daemons stay after a signal, for a job that is still running."""
        termination = self.termination
        is_elastic = bool(status.get("min_workers"))  # it goes on without this machine
        is_protected = has_others and termination.has_autosave and not is_elastic
        cause = countdown.decide(
            time.monotonic(), is_protected=is_protected, is_repeated=termination.is_repeated
        )
        if cause is not None and has_others and not is_elastic:
            reason = termination.explain(countdown, cause)
            if cause is Cause.DEFAULT_GRACE:
                reason = f"they have no autosave, and have not exited within {LINGER:g} s"
            _note(f"stopping the daemons, although other machines' workers use them: {reason}")
        return cause is None

    def close(self, has_finished: bool) -> None:
        """Wait for the other machines' workers, stop the daemons and print the summary."""
        if self._keeper is None or not self._coordinator:
            return
        self.announce_job()
        if has_finished:
            self._keeper.report_success()
        try:
            with self.termination.defer_signals():
                status = self._wait_for_others(self._keeper.plan, has_finished)
            if has_finished and status is not None and self._readers:
                fetch = partial(fetch_status, self._settings, self._coordinator)
                wait_for_readers(fetch, self._readers)
        finally:
            self._keeper.close()
        for line in leftovers.describe("leaving", leftovers.find_marked(str(self._folder))):
            _note(line)
        self._keeper.check()
        summary = describe_run(self._node.path, status) if get_reports().is_first else []
        if self._obstacle and not has_finished:
            summary = [*summary, self._obstacle]
        if not isinstance(sys.exception(), GradsumError | None):
            # Python prints torchrun's report at exit, and it belongs next to the worker's error.
            atexit.register(_note, *summary)
        else:
            _note(*summary)
