"""The longer messages of a launcher with ``--failover``."""

from __future__ import annotations

from gradsum.deploy.failover.election import Host
from gradsum.deploy.failover.reporter import Reporter
from gradsum.errors import GradsumError, Refused, Unreachable
from gradsum.proto.control import LauncherReport


def describe_options(report: LauncherReport, *, is_listed: bool, obstacle: str) -> str:
    """Return the first line. ``obstacle`` is why this machine cannot run a coordinator, if so."""
    listed = ", ".join(report.machines)
    text = f"--failover: the coordinator runs on the first of {listed} that is alive"
    if obstacle:
        text += f". This machine is not listed, and cannot take over after those: {obstacle}"
    elif not is_listed:
        text += ". This machine is not listed, so it takes over only after those"
    risk = (
        ". Until it heals, a network partition can leave two jobs unless --min-workers is over half"
    )
    if report.sizes is None:
        return text + risk
    first, least, most = report.sizes
    largest = max(first, most)
    if not least or 2 * least > largest:  # without --min-workers, a job needs all of its workers
        return text
    return f"{text}{risk} (it is {least} of {largest})"


def describe_start(reporter: Reporter, host: Host, address: str) -> str:
    """Return the line for a start of the workers under the coordinator at ``address``."""
    where = f"the coordinator at {address}"
    if reporter.election.hosts:
        where += " on this machine"
    if host.is_running:
        return f"joining the job that runs with {where}"
    if host.reply.run:
        return f"starting the job again from its newest save, with {where}"
    return f"starting a job with {where}"


def describe_merge(reporter: Reporter, host: Host) -> str:
    """Return the line for a machine whose job ends for another one of the same run."""
    return (
        f"the job goes on at {reporter.name_host(host)}, where it has reached step "
        f"{host.reply.progress[1]}. This machine, at step {reporter.report.progress[1]}, keeps its "
        "checkpoints and joins it"
    )


def describe_wait(reporter: Reporter, when: str, *, joins: bool) -> GradsumError:
    """Return why a launcher cannot start its workers."""
    host = reporter.election.host
    if host is None:
        listed = ",".join(reporter.report.machines)
        hint = "start a launcher on one of them, or run all commands again with a new list"
        if not reporter.report.has_trained:
            hint = (
                "if the job has moved, pass the address of one of its machines, which their "
                f"launchers print. It may also have finished. Otherwise {hint}. Behind NAT, list "
                "the outer hosts and ports, give each machine its own host as --advertise, and let "
                f"{reporter.report.host} through their firewalls"
            )
        text = f"no machine of --failover {listed} runs the coordinator{when}"
        return Unreachable(text, peer=listed, hint=hint)
    address = reporter.name_host(host)
    if joins and not (host.is_running or host.reply.is_resuming):
        return Refused(
            f"no job runs at {address} that this machine could join{when}",
            peer=address,
            hint="start the job's machines with --nnodes and --node-rank",
        )
    return Refused(
        f"the job at {address} has no free ranks for this machine{when}",
        peer=address,
        hint="give each machine its own --node-rank, or all a larger --max-workers",
    )
