"""The table of all benchmarks, by subject."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import replace
from functools import partial
from itertools import chain, product
from statistics import median
from typing import Any, Final

from benchmarks import claims, measures
from benchmarks.gpu.rows import list_fast_rows, list_rate_rows
from benchmarks.harness.spec import FrontEnd, Network, Spec, Tcp
from benchmarks.measures import SPEEDUP, TIME, reduce_samples
from benchmarks.row import Claim, Measure, Row
from benchmarks.scale.rows import list_scale_rows
from gradsum.deploy.plan.estimator.rates import GOODPUT

KIB: Final = 1 << 10
MB: Final = 1_000_000
GIB: Final = 1 << 30
TRANSFORMERS: Final = ("transformers",)
SHORT_QUEUES: Final = Tcp("cubic", 10, small_buffers=False)
SMALL_BURSTS: Final = Network(burst=256 * KIB, switch_burst=256 * KIB)
"""The usual token bucket would pass 10 MB at once, and so hide the link from short transfers."""


def in_lab(mbit: float, nbytes: int = 32 * MB) -> Spec:
    """Return the job of 4 workers and 4 servers that sum a tensor over shaped links."""
    return Spec(nbytes, workers=4, servers=4, mbit=mbit)


def on_one_machine(workload: str, workers: int = 2, **fields: Any) -> Spec:
    """Return the job that ``gradsum launch --standalone`` would start."""
    spec = Spec(workload=workload, workers=workers, per_machine=workers, **fields)
    return spec.with_settings(TRANSPORT="auto")


def in_one_process(workload: str, **fields: Any) -> Spec:
    """Return a job of one rank without a service."""
    return Spec(system="local", workload=workload, workers=1, **fields)


def _group(turns: int, *rows: Row) -> Iterator[Row]:
    """Let rows take turns together. A claim keeps its own number of turns."""
    for row in rows:
        yield replace(row, group=rows[0].name, turns=row.turns if row.claim else turns)


def _name_rate(mbit: float) -> tuple[str, str]:
    """Return a link rate as it stands in a name and in a title."""
    if mbit < 1000:
        return f"{mbit:g}m", f"{mbit:g} Mbit/s"
    return f"{mbit / 1000:g}g", f"{mbit / 1000:g} Gbit/s"


def _floor(name: str, title: str, ours: Spec, kib: tuple[int, ...], target: float) -> Row:
    floors = tuple(Spec(ours.nbytes, "floor", slice_bytes=size * KIB) for size in kib)
    title += ": time / best floor" if len(kib) > 1 else ": time / floor"
    return Row(name, title, {"gradsum": ours, "floor": floors}, TIME, target)


def _gloo(
    name: str, title: str, ours: Spec, target: float | None, measure: Measure = SPEEDUP
) -> Row:
    """Return the row that compares a job with Gloo's: an all-reduce, or DDP for a model."""
    ratio = {
        TIME: "time / Gloo's",
        measures.CPU_PER_GB: "CPU time per GB / Gloo's",
        measures.WORKER_CPU: "a worker's CPU time / a Gloo rank's",
        measures.CPU_PER_RANK: "CPU time per GB / Gloo's",
        SPEEDUP: "speedup",
        measures.LONGEST_STEP: "longest step / Gloo's mean",
        measures.LINK_BYTES: "Gloo's bytes / ours",
        measures.KEPT_SPEED: "speed that the thread keeps",
    }[measure]
    contenders = {"gradsum": ours, "Gloo": ours.with_gloo()}
    return Row(name, f"{title}: {ratio}", contenders, measure, target)


def _plain(
    name: str, title: str, ours: Spec, plain: Spec, target: float | None, label: str = "no keys"
) -> Row:
    return Row(name, title, {"gradsum": ours, label: plain}, TIME, target)


def _predict(name: str, title: str, ours: Spec) -> Row:
    title += ": predicted / measured time"
    return Row(
        name, title, {"gradsum": ours}, measures.PREDICTION, 0.15 if ours.mbit <= 1000 else 0.2
    )


def _speedup(name: str, title: str, jobs: dict[str, Any], turns: int, **fields: Any) -> Row:
    return Row(name, f"{title}: speedup", jobs, SPEEDUP, turns=turns, **fields)


def _keys_claim(name: str, title: str, ours: Spec, peer: str, turns: int, claim: Claim) -> Row:
    jobs = {"gradsum": ours, "gradsum, keys": ours.with_keys(), peer: ours.with_gloo()}
    return _speedup(name, title, jobs, turns, claim=claim)


_GPT2: Final = replace(
    in_lab(0, 15_834_624), workload="gpt2.Gpt2Steps", needs=TRANSFORMERS, keys=True
)
_VGG: Final = replace(in_lab(200), workload="sleeping_model.SleepingSteps").with_options(
    model="vgg16",
    compute=32 * MB / (200e6 / 8 * GOODPUT),  # as long as the communication
)


def _list_loopback_rows() -> Iterator[Row]:
    large, without = Spec(100 * MB), "time with keys / without"
    keys, shm = large.with_keys(), large.with_settings(TRANSPORT="shm")
    for kib, target in {64: 1.6, 256: 1.3}.items():
        ours = replace(large, slice_bytes=kib * KIB)
        yield _floor(f"s{kib}", f"100 MB, {kib} KiB slices", ours, (kib,), target)
    yield _floor("default", "100 MB", large, (256, 512, 1024, 4096), 1.1)
    yield _floor("64k", "64 KB", Spec(64_000), (64,), 2.0)
    yield _floor("1m", "1 MB", Spec(MB), (1024,), 1.4)
    yield _plain("keys", f"100 MB: {without}", keys, large, 1.3)
    aes, clear = keys.with_settings(CIPHER="aes-gcm"), keys.with_settings(ENCRYPT="false")
    yield _plain("keys-aes", f"100 MB, AES-GCM: {without}", aes, large, None)
    splits = (
        ("pipeline", "small GPT-2 in a pipeline", 8),
        ("experts", "small Mixtral with sharded experts", 4),
    )
    for split, title, batch in splits:
        plain = Spec(workload="split.SplitSteps", needs=TRANSFORMERS)
        plain = plain.with_options(split=split, batch=batch)
        yield _plain(f"keys-{split}", f"{title}: {without}", plain.with_keys(), plain, 1.05)
    yield _plain("clear", f"100 MB, encrypt=false: {without}", clear, large, 1.05)
    bf16 = large.with_options(dtype="bfloat16")
    yield _plain("bf16", "100 MB: time in bfloat16 / float32", bf16, large, 1.2, "float32")
    yield _gloo("shm", "100 MB in shared memory", shm, 1.7)
    shared = shm.with_options(gradients=True).with_settings(SHARE_GRADIENTS="1")
    yield _gloo("shared", "100 MB of shared gradients", shared, None)
    model = Spec(workload="small_models.ModelStep")
    yield _gloo("digits", "step of the digits CNN", model.with_options(model="digits"), 1.05, TIME)
    yield _gloo("transformer", "transformer", model.with_options(model="transformer"), 1.0, TIME)


def _list_link_rows() -> Iterator[Row]:
    slow, medium, fast = map(in_lab, (200, 1000, 10_000))
    yield from _group(
        3,
        _gloo("200m", "200 Mbit/s", slow, 1.42),
        _gloo("200m-cpu", "200 Mbit/s", slow, 1.5, measures.CPU_PER_GB),
        _predict("sim-200m", "200 Mbit/s", slow),
        _keys_claim("byteps-200m", "200 Mbit/s", slow, "Gloo", 5, claims.BYTEPS),
    )
    title = "1 Gbit/s: time with only asynchronous calls / blocking ones"
    yield from _group(
        7,
        _gloo("1g", "1 Gbit/s", medium, 1.35),
        _gloo("1g-keys", "1 Gbit/s with keys", medium.with_keys(), 1.25),
        _plain("1g-async", title, medium.with_options(asynchronous=True), medium, 1.03, "blocking"),
        _predict("sim-1g", "1 Gbit/s", medium),
    )
    yield from _group(
        7,
        _gloo("10g", "10 Gbit/s", fast, 1.2, measures.CPU_PER_GB),
        _gloo("10g-worker", "10 Gbit/s", fast, 0.8, measures.WORKER_CPU),
        _gloo("10g-keys", "10 Gbit/s with keys", fast.with_keys(), 1.7, measures.CPU_PER_GB),
        _predict("sim-10g", "10 Gbit/s", fast),
        _predict("sim-10g-keys", "10 Gbit/s with keys", fast.with_keys()),
        _keys_claim("byteps-10g", "10 Gbit/s", fast, "Gloo", 5, claims.BYTEPS),
    )
    for mbit in (1000, 10_000):
        short, rate = _name_rate(mbit)
        late = in_lab(mbit).with_keys().with_options(delay=0.3)
        crowded = late.with_settings(PARK_BYTES="4M")  # a server gets 24 MB before their turn
        strict = crowded.with_options(deterministic=True)
        yield _gloo(f"late-{short}", f"{rate}, rank 0 is late", late, None)
        yield _gloo(f"late-{short}-park", f"{rate}, late, above park_bytes", crowded, None)
        yield _gloo(f"late-{short}-strict", f"{rate}, the same, deterministic", strict, None)
    for count, mbit in {8: 25, 16: 12}.items():
        ours = Spec(6 * MB, workers=count, servers=count, mbit=mbit)
        target = round(0.95 * 2 * (count - 1) / count, 3)  # 95% of the ideal speedup
        title = f"6 MB, {count} + {count} hosts, {mbit} Mbit/s"
        yield replace(_gloo(f"hosts-{count}", title, ours, target), turns=3)
    urgent = {"gradsum": replace(in_lab(500), workload="urgent.UrgentSums")}
    title = "urgent sum under load, 500 Mbit/s"
    yield from _group(
        3,
        Row("urgent", f"{title}: median ms", urgent, measures.MILLISECONDS),
        Row("urgent-p99", f"{title}: p99 ms", urgent, reduce_samples(median, "p99_ms"), 25),
    )
    far = {"gradsum": Spec(200 * MB, servers=2, mbit=2000, delay=0.05)}
    title = "200 MB, 2 Gbit/s, 50 ms away: time / best possible"
    yield Row("far", title, far, measures.BOUND, turns=3)
    title = "simulated GPT-2, 10 Gbit/s, 50 ms away: step / best possible"
    simulated = measures.ask_simulator(replace(fast, delay=0.05), "gpt2", compute=0.001)
    yield Row("far-sim", title, {}, simulated, 1.5)


def _list_busy_thread_rows() -> Iterator[Row]:
    busy = Spec(32 * MB, workload="overlap.BusySum", servers=2, mbit=1000, reserves_core=True)
    python, launches = busy.with_options(beside="python"), busy.with_options(beside="launches")
    kept = measures.KEPT_SPEED
    yield from _group(
        5,
        _gloo("python", "beside Python", python, 0.88),
        _gloo("python-keys", "beside Python, with keys", python.with_keys(), 0.88),
        _gloo("python-int8", "beside Python, as int8", replace(python, compression="int8"), None),
    )
    relayed = replace(launches, relays=True)
    yield from _group(
        5,
        _gloo("launch", "beside launches", launches, 0.93, kept),
        _gloo("launch-keys", "beside launches, with keys", launches.with_keys(), 0.93, kept),
        _gloo("launch-relay", "beside launches, relays", relayed, 0.93, kept),
    )


def _list_training_rows() -> Iterator[Row]:
    ways: dict[str, tuple[FrontEnd, str]] = {
        "attach": ("attach", "attach"),
        "opt": ("optimizer", "DistributedOptimizer"),
        "cross": ("cross_barrier", "cross_barrier"),
    }
    for mbit, target in {60: 1.42, 200: 1.38}.items():
        rows, (short, rate) = [], _name_rate(mbit)
        for name, (way, title) in ways.items():
            ours = replace(_GPT2, mbit=mbit, front_end=way, tcp=SHORT_QUEUES)
            title = f"4 + 4, {rate}, float32, {title}"
            rows.append(_gloo(f"gpt2-{short}-{name}", title, ours, target))
        yield from _group(5, *rows)
    lora = replace(_GPT2, front_end="attach", mbit=10_000, tcp=SHORT_QUEUES)
    lora = replace(lora, needs=(*TRANSFORMERS, "peft")).with_options(lora=16, batch=16)
    yield _gloo("gpt2-lora", "4 + 4, 10 Gbit/s, float32, LoRA with attach", lora, None)
    plain = replace(_GPT2, mbit=80).with_options(batch=32)  # computed faster than it is sent
    crossing, title = replace(plain, front_end="cross_barrier"), "small GPT-2, long forward pass"
    jobs = {"gradsum": crossing, "plain": plain}
    gain = f"{title}: cross_barrier's gain / predicted"
    yield Row("gpt2-gain", gain, jobs, measures.PREDICTED_GAIN, 0.9, turns=5)
    pair = replace(_GPT2, workers=2, servers=2, mbit=200).with_options(batch=48)  # a core for each
    jobs = {
        "gradsum, cross_barrier": replace(pair, front_end="cross_barrier"),
        "gradsum, priorities": pair,
        "FIFO": pair.with_settings(SCHEDULE="fifo"),
    }
    title = "small GPT-2, 2 + 2, 200 Mbit/s: gain over FIFO / best possible"
    both = jobs | {"DDP over Gloo": pair.with_gloo()}  # the links allow 2 + 2 no more than a ring
    yield from _group(
        5,
        Row("schedule", title, jobs, measures.BEST_GAIN, 0.8),
        _speedup("bytescheduler", "small GPT-2, 2 + 2", both, 5, claim=claims.BYTESCHEDULER),
    )
    ours = replace(_VGG, front_end="cross_barrier")
    yield replace(_gloo("vgg", "scheduler alone: VGG-16 whose layers sleep", ours, 1.65), turns=2)
    plain = _VGG.with_keys().with_settings(CONDENSE="0")
    crossing = replace(plain, front_end="cross_barrier")
    peers = {"FIFO": plain.with_settings(SCHEDULE="fifo"), "Gloo": plain.with_gloo()}
    for peer, job in peers.items():
        title = f"VGG-16 whose layers sleep, against {peer}"
        row = _speedup(f"vgg-{peer.lower()}", title, {"gradsum": crossing, peer: job}, 3)
        yield replace(row, group="vgg-fifo")


def _list_ddp_rows() -> Iterator[Row]:
    targets = {  # by training machines, ranks on each and Mbit/s, and then by spare machines
        (4, 1, 200): {0: 0.98, 2: 1.18, 4: 1.42},
        (4, 1, 1000): {0: 0.97, 4: 1.2},
        (8, 1, 60): {8: 1.65},
        (4, 1, 10_000): {0: 0.85},
        (3, 2, 200): {0: 1.18},
    }
    ddp = replace(_GPT2, front_end="backend").with_settings(TRANSPORT="auto")
    for control, queue, layout in product(("cubic", "bbr"), (10, 100), targets):
        machines, ranks, mbit = layout
        tcp, (short, rate), rows = Tcp(control, queue, small_buffers=False), _name_rate(mbit), []
        job = replace(ddp, workers=machines * ranks, per_machine=ranks, mbit=mbit, tcp=tcp)
        for spare, target in targets[layout].items():
            ours = replace(job, servers=spare, colocated=spare < machines, relays=ranks > 1)
            name = f"ddp-{machines}+{spare}-{short}-{control[0]}{queue}"
            title = f"{machines} + {spare}{', 2 ranks each' * (ranks > 1)}, {rate}, float32"
            if tcp != SHORT_QUEUES:
                title += f", {control.upper()}/{queue} ms"
            rows.append(_gloo(name, title, ours, target))
            if name == "ddp-4+0-200m-c10":  # the same jobs, with a target for condensing
                rows.append(replace(rows[-1], name="amp-4+0-fp32", target=1.1))
        yield from _group(4 if mbit < 1000 else 8, *rows)


def _list_division_rows() -> Iterator[Row]:
    """Yield the rows of ``--divide-last``."""
    ddp = Spec(workload="ddp_steps.DdpSteps", front_end="backend", keys=True, tcp=SHORT_QUEUES)
    ddp = replace(ddp, servers=0, colocated=True).with_options(precision="amp")
    ddp = ddp.with_settings(TRANSPORT="auto", DIVIDE_LAST="1")
    for machines, mbit, target in (3, 200, 1.9), (5, 200, None), (6, 120, 1.8):
        ours = replace(ddp, workers=machines, mbit=mbit)
        title = f"{machines} + 0, {mbit} Mbit/s, rounded gradients, divide-last"
        yield from _group(
            2,
            _gloo(f"last-{machines}+0", title, ours, target),
            _gloo(f"last-bytes-{machines}", title, ours, 2.0, measures.LINK_BYTES),
        )
    ours = replace(ours, tcp=Tcp("bbr", 10, small_buffers=False))
    yield replace(_gloo("last-6+0-bbr", f"{title}, BBR", ours, 1.6), turns=2)


def _list_unequal_rows() -> Iterator[Row]:
    tcp = Tcp("bbr", 10, small_buffers=False)
    ddp = Spec(workload="ddp_steps.DdpSteps", front_end="backend", keys=True, tcp=tcp)
    ddp = ddp.with_settings(TRANSPORT="auto", LOCAL="auto")
    four = replace(ddp, workers=4, servers=0, colocated=True, mbit=400)

    def compare(name: str, title: str, ours: Spec, target: float | None) -> Row:
        return replace(_gloo(f"net-{name}", title, ours, target), turns=2)

    ours = replace(four, servers=1, network=Network(rates=(("c0", 40),)))
    yield from _group(
        2,
        compare("spare-40", "4 + 1, 400 Mbit/s, the spare at 40", ours, 1.05),
        _gloo("net-longest", "the spare at 40 Mbit/s", ours, 2.0, measures.LONGEST_STEP),
    )
    ours = replace(four, servers=2, network=Network(rates=(("c1", 100),)))
    yield compare("spare-100", "4 + 2, 400 Mbit/s, one spare at 100", ours, 1.2)
    ours = replace(four, mbit=800, network=Network(rates=(("w3", 200),)))
    yield compare("slow", "4 + 0, 800 Mbit/s, one machine at 200", ours, 1.5)
    ours = replace(four, network=Network(loss=0.01))
    yield compare("loss", "4 + 0, 400 Mbit/s, 1% of packets lost", ours, 1.04)
    two = Network(sites=2, site_mbit=200)
    sites = replace(ddp, workers=6, servers=0, launched=True, mbit=1000, network=two)
    jobs = {"gradsum": sites, "Gloo with a hook": sites.with_gloo().with_options(site_hook=True)}
    yield from _group(
        2,
        compare("sites", "2 sites of 3", sites, 1.6),
        _speedup("net-sites-hook", "2 sites of 3, against DDP with a hook for sites", jobs, 2),
    )
    ours = replace(sites, network=two._replace(site_round_trip=60))
    yield compare("sites-60ms", "2 sites of 3, a round trip of 60 ms", ours, None)
    yield compare("sites-3", "3 sites of 2", replace(sites, network=two._replace(sites=3)), None)


def _list_condensing_rows() -> Iterator[Row]:
    """Yield the rows of mixed precision. "amp" only rounds the matrices' gradients to bfloat16."""
    machines = replace(in_lab(200), servers=0, colocated=True, tcp=SHORT_QUEUES)
    machines = replace(machines, front_end="backend").with_keys().with_settings(TRANSPORT="auto")
    fp32 = replace(machines, nbytes=_GPT2.nbytes, workload=_GPT2.workload, needs=_GPT2.needs)
    amp, layout = fp32.with_options(precision="amp"), "4 + 0, 200 Mbit/s"
    title = f"{layout}, rounded gradients"

    def compare(name: str, title: str, ours: Spec, target: float, turns: int = 4) -> Row:
        return replace(_gloo(f"amp-{name}", title, ours, target), turns=turns)

    yield compare("2+0", "2 + 0, 200 Mbit/s, rounded gradients", replace(amp, workers=2), 2.1)
    yield compare("3+0", "3 + 0, 200 Mbit/s, rounded gradients", replace(amp, workers=3), 1.5)
    with_spares = replace(amp, servers=4, colocated=False)
    hooked = amp.with_options(fp16_hook=True)
    jobs = {
        "gradsum": amp,
        "gradsum, fp16 hook": hooked,
        "Gloo": amp.with_gloo(),
        "Gloo, fp16 hook": hooked.with_gloo(),
    }
    yield from _group(
        4,
        compare("4+0", title, amp, 1.9),
        compare("4+4", "4 + 4, 200 Mbit/s, rounded gradients", with_spares, 2.25),
        _speedup("amp-hook", f"{title}, against a lossy hook", jobs, 4),
    )
    yield compare("4+0-accum", f"{title}, 4 micro-batches", amp.with_options(accumulate=4), 1.45)
    buckets = replace(machines, workload="sums.Buckets")
    bf16 = replace(buckets, nbytes=25 * MB).with_options(precision="bf16")
    yield compare("4+0-bf16", f"{layout}, a sum of 25 MB in bfloat16", bf16, 1.25, 5)
    for mbit, target in {1000: 1.55, 10_000: 0.8}.items():
        name, rate = _name_rate(mbit)
        ours = replace(amp, mbit=mbit)
        yield compare(f"4+0-{name}", f"4 + 0, {rate}, rounded gradients", ours, target, 8)
    fast, title = replace(buckets, nbytes=200 * MB, mbit=40_000), "4 + 0, 40 Gbit/s"
    fast = fast.with_options(precision="amp")
    threaded, title_3 = fast.with_settings(PAYLOAD_THREADS="3"), f"{title}, 3 threads"
    pair = replace(fast, workers=2)
    yield from _group(
        10,
        _gloo("amp-cpu", title, fast, 1.3, measures.CPU_PER_RANK),
        _gloo("amp-cpu-3", title_3, threaded, None, measures.CPU_PER_RANK),
        _gloo("hop-cpu", "2 + 0, 40 Gbit/s, in one hop", pair, None, measures.CPU_PER_RANK),
    )
    rounded = in_one_process("bits.GradientBits", needs=TRANSFORMERS)
    jobs = {"rounded": rounded, "autocast": rounded.with_options(autocast=True)}
    title = "distilgpt2: bits of a push, rounded / under autocast"
    yield Row("amp-bits", title, jobs, measures.PUSH_BITS, 0.05, turns=1)


def _list_real_rate_rows() -> Iterator[Row]:
    """Yield the rows whose rates and sizes are not scaled down.

    A target for bytes is 1.03 times the share that one bucket of the same job has at 200 Mbit/s.
    """
    job = Spec(200 * MB, workload="sums.Buckets", front_end="backend", keys=True)
    job = replace(job, mbit=10_000, tcp=SHORT_QUEUES, network=SMALL_BURSTS)
    # Probes would measure the shared cores, and move the shares differently in each run.
    job = job.with_settings(TRANSPORT="auto", PROBE_LINKS="0")
    pair, turns = replace(job, servers=0, colocated=True), 15

    def rate(name: str, title: str, ours: Spec, measure: Measure, target: float) -> Row:
        return Row(f"real-{name}", title, {"gradsum": ours}, measure, target)

    def compare(
        name: str, title: str, ours: Spec, speedup: float | None, share: float
    ) -> Iterator[Row]:
        yield _gloo(f"real-{name}", title, ours, speedup)
        yield rate(f"bytes-{name}", f"{title}: bytes / plain", ours, measures.LINK_SHARE, share)

    def compare_with_link(name: str, title: str, ours: Spec, target: float) -> Row:
        title += ": speedup over plain bytes"
        return rate(f"link-{name}", title, ours, measures.PLAIN_SPEEDUP, target)

    amp = pair.with_options(precision="amp")
    ours, title = replace(amp, mbit=5000), "2 + 0, autocast, 200 MB, 5 Gbit/s"
    yield from _group(turns, *compare("2+0-5g", title, ours, 2.1, 0.434))
    title = "2 + 0, autocast, 200 MB, 10 Gbit/s"
    yield from _group(turns, *compare("2+0-10g", title, amp, 1.3, 0.434))
    ours = replace(job, nbytes=100 * MB, workers=4).with_options(precision="amp")
    title = "4 + 1, autocast, 100 MB, 10 Gbit/s"
    yield from _group(
        turns,
        *compare("4+1-10g", title, ours, None, 0.46),
        compare_with_link("4+1", title, ours, 1.5),
        rate("server", f"{title}: a core's speed, Gbit/s", ours, measures.SERVER_RATE, 20),
    )
    ours = job.with_options(precision="bf16").with_settings(ONE_HOP="0")  # it measures the server
    title = "2 + 1, bfloat16, 200 MB, 10 Gbit/s"
    yield from _group(
        turns,
        *compare("2+1-bf16", title, ours, None, 0.729),
        compare_with_link("2+1", title, ours, 1.2),
    )
    title, plain = "2 + 0, float32, 200 MB, 10 Gbit/s", pair.with_settings(CONDENSE="0")
    yield from _group(
        turns,
        *compare("2+0-fp32", title, pair, None, 0.88),
        *compare("2+0-plain", f"{title}, uncondensed", plain, None, 1.03),
    )


_CALLS: Final = replace(
    Spec(64 * MB, workload="calls.Calls", front_end="backend", keys=True, servers=0),
    colocated=True,
    tcp=SHORT_QUEUES,
    network=SMALL_BURSTS,
).with_settings(TRANSPORT="auto", PROBE_LINKS="0")


def _list_call_rows() -> Iterator[Row]:
    """Yield the rows of the general path. Those of one group share two jobs."""
    large = {"broadcast": "broadcast", "all_to_all": "a2a", "send": "send"}
    small = (*large, "all_gather", "reduce_scatter", "maximum")

    def compare(name: str, title: str, ours: Spec, target: float | None, *calls: str) -> Row:
        jobs = {"gradsum": ours, "Gloo": ours.with_gloo()}
        return Row(name, f"{title}: speedup", jobs, measures.compare_calls(*calls), target)

    for machines, mbit, target in (2, 1000, 1.25), (4, 1000, 1.25), (2, 5000, 1.0), (4, 5000, None):
        short, rate = _name_rate(mbit)
        where = f"{machines} machines, {rate}"
        ours = replace(_CALLS, workers=machines, mbit=mbit).with_options(large=tuple(large))
        rows = []
        if mbit == 5000:
            ours = ours.with_options(sized=(*small, "sum"))
            title = f"the worst small call, {where}"
            sized = [f"{call}, {size}" for call in small for size in ("16 B", "16 kB")]
            rows.append(compare(f"small-calls-{machines}", title, ours, 0.5, *sized))
            title = f"a small sum, {where}"
            sized = ["sum, 16 B", "sum, 16 kB"]
            rows.append(compare(f"small-sums-{machines}", title, ours, 0.5, *sized))
        for call, word in large.items():
            name, title = f"call-{word}-{machines}-{short}", f"{call} of 64 MB, {where}"
            rows.append(compare(name, title, ours, target, call))
        yield from _group(7, *rows)
    ours = replace(_CALLS, nbytes=16 * MB, workers=8, per_machine=4, mbit=5000)
    ours = ours.with_options(large=("broadcast",)).with_settings(CONDENSE="0")
    title = "broadcast, 2 machines of 4 ranks: copies on the link"
    jobs = {"gradsum": ours, "Gloo": ours.with_gloo()}
    yield Row("call-copies", title, jobs, measures.COPIES, 1.05, turns=1)


def _list_width_rows(machines: int) -> Iterator[Row]:
    """Yield the row of the worst among all kinds of calls, and those of some that it includes."""
    own = ("push_pull", "hvd.allreduce")
    sized = ("sum", "all_gather", "reduce_scatter", "broadcast", "all_to_all", "send", *own)
    sizes = ("8 B", "16 kB", "256 kB", "4 MB", "64 MB")
    others = ("sum of a new size", "200 asynchronous sums", "barrier", "all_gather_object")
    job = replace(_CALLS, workers=machines, mbit=10_000)
    steps = replace(job, workload="model_steps.ModelSteps")
    whole = replace(job.with_gloo(), nbytes=0, system="local", workload="whole_job.WholeJob")
    front_ends = {
        "DDP": steps,
        "FSDP2": steps.with_options(is_sharded=True),
        "DistributedOptimizer": replace(steps, front_end="optimizer"),
    }
    job = job.with_options(sized=sized, sizes=sizes, others=others, repeats=50, gradients=True)
    pairs = {"": (job, job.with_gloo())}
    calls = {name: ("", name) for name in (*map(", ".join, product(sized, sizes)), *others)}
    for name, ours in front_ends.items():
        pairs[f", {name}"] = ours, ours.with_gloo()
        calls |= {f"{name}, {size} model": (f", {name}", size) for size in ("small", "large")}
    pairs[", whole job"] = (
        whole.with_keys().with_settings(TRANSPORT="auto", LOCAL="auto"),
        whole.with_options(launcher="torchrun"),
    )
    calls["a job's start and end"] = ", whole job", "seconds"

    def compare(name: str, title: str, target: float, names: Iterable[str]) -> Row:
        chosen, jobs = {name: calls[name] for name in names}, {}
        for suffix, _ in chosen.values():
            jobs[f"gradsum{suffix}"], jobs[f"Gloo{suffix}"] = pairs[suffix]
        title += f", {machines} machines, 10 Gbit/s: speedup"
        measure = measures.compare_jobs(chosen)
        return Row(f"{name}-{machines}", title, jobs, measure, target)

    rows = [compare("width", "the worst of all calls", 0.5, calls)]
    if machines == 2:
        sums = (*(f"sum, {size}" for size in sizes[:3]), others[0])
        rows.append(compare("width-sums", "the worst small sum", 1.2, sums))
        rows.append(compare("width-ddp", "a small DDP step", 0.75, ["DDP, small model"]))
    yield from _group(5, *rows)


def _list_ring_rows() -> Iterator[Row]:
    def compare(name: str, title: str, ours: Spec, prefix: str = "") -> Row:
        title += ": most encoded bytes / a ring's"
        shares = measures.select_shares(prefix)
        return Row(f"ring-{name}", title, {"gradsum": ours}, shares, turns=1)

    ddp = in_one_process("ring_shares.DdpShares", needs=TRANSFORMERS)
    yield from _group(
        1,
        compare("ddp", "DDP with --no-divide-last", ddp),
        compare("ddp-last", "DDP", ddp, "last_"),
    )
    fsdp = replace(ddp, workload="ring_shares.FsdpShares")
    yield compare("fsdp", "FSDP or ZeRO-3", fsdp)
    lora = replace(fsdp, needs=(*TRANSFORMERS, "peft")).with_options(lora=True, rate=2e-4)
    yield compare("lora", "FSDP with LoRA", lora)
    yield compare("zero2", "ZeRO-2", replace(fsdp, workload="ring_shares.Zero2Shares"))


def _list_sharded_rows() -> Iterator[Row]:
    job = Spec(workload="sharded.ShardedSteps", front_end="backend", keys=True, servers=0)
    two = replace(job, colocated=True, mbit=500, tcp=SHORT_QUEUES).with_settings(COLLECTIVES="all")
    four, lora = replace(two, workers=4), two.with_options(lora=True)
    zero = replace(two, needs=("deepspeed",)).with_options(sharding="zero3")
    for name, title, ours, target in (
        ("2", "2 machines", two, 3.7),
        ("4", "4 machines", four, 3.7),
        ("2x2", "2 machines of 2 ranks", replace(four, per_machine=2), 5.0),
        ("float32", "sums in float32", two.with_options(reduce_dtype="float32"), 4.9),
        ("3e-4", "learning rate 3e-4", two.with_options(rate=3e-4), 2.9),
        ("kept", "no resharding after forward", two.with_options(reshards=False), 2.45),
        ("accum", "4 micro-batches", two.with_options(microbatches=4), 4.0),
        ("lora", "LoRA", lora, 100),
        ("zero3", "ZeRO-3, against FSDP2's bytes", zero, 3.0),
    ):
        jobs = {"gradsum": ours, "Gloo": (two if ours is zero else ours).with_gloo()}
        title += ": Gloo's bytes / ours"
        yield Row(f"bytes-{name}", title, jobs, measures.LINK_BYTES, target, turns=15)
    for name, title, ours, mbit, target in (
        ("2", "2 machines", two, 50, 4.5),
        ("lora", "2 machines, LoRA", lora, 50, 20),
        ("4", "4 machines", four, 100, 3.0),
        ("2", "2 machines", two, 200, 3.0),
        ("2", "2 machines", two, 1000, 1.05),
        ("2", "2 machines", two, 10_000, 0.9),
    ):
        ours, (short, rate) = replace(ours, mbit=mbit), _name_rate(mbit)
        hybrid = replace(ours, settings=()).with_options(sharding="hsdp")
        jobs = {"gradsum": ours, "Gloo": ours.with_gloo(), "gradsum, HSDP": hybrid}
        name, title = f"fsdp-{name}-{short}", f"{title}, {rate}: speedup"
        yield Row(name, title, jobs, measures.SHARDED_SPEEDUP, target, turns=15)
    large = replace(two, workload="large_shards.LargeShards", nbytes=2560 * MB, mbit=40_000)
    title = "2.56 GB in 40 layers, 40 Gbit/s: seconds per GB"
    yield Row("shards-host", title, {"gradsum": large}, reduce_samples(median, "step"), turns=3)


def _list_cuda_rows() -> Iterator[Row]:
    def compare(
        name: str, title: str, ours: Spec, ratio: float, target: float | None = None
    ) -> Row:
        ours = ours.with_options(ratio=ratio)
        jobs = {"gradsum": ours, "NCCL": ours.with_nccl()}
        name, title = f"cuda-{name}-{ratio:g}", f"{title}, ratio {ratio:g}"
        return _speedup(name, title, jobs, 3, target=target, runs=3)

    job = Spec(workload="cuda_steps.CudaSteps", keys=True, servers=0, launched=True, fake_cuda=True)
    # The usual burst would pass most of a block's gradients in no time.
    job = replace(job, mbit=25, tcp=Tcp(small_buffers=False), network=Network(burst=10_000))
    job = job.with_settings(COLLECTIVES="all")
    fsdp, hsdp = job.with_options(kind="fsdp"), job.with_options(kind="hsdp")
    zero = replace(job, workload="cuda_steps.ZeroSteps", needs=("deepspeed",))
    compare_ddp = partial(compare, "ddp", "DDP", job.with_options(kind="ddp"))
    frozen = job.with_options(kind="lora")
    compare_lora = partial(compare, "lora", "FSDP2 that trains only biases", frozen)
    ddp = compare_ddp(2, 1.814)
    hooked = replace(ddp.list_jobs()["NCCL"][0], compression="bf16")
    title = "DDP, ratio 2, against bf16_compress_hook"
    yield from _group(
        3,
        compare("fsdp", "FSDP2", fsdp, 0.5),
        compare("fsdp", "FSDP2", fsdp, 1, 0.98),
        compare("fsdp", "FSDP2", fsdp, 2, 1.65),
        compare("fsdp", "FSDP2", fsdp, 4, 2.1),
        compare("accum", "FSDP2, 2 micro-batches", fsdp.with_options(microbatches=2), 2, 1.65),
        *(compare_lora(0.5), compare_lora(1), compare_lora(2, 1.64), compare_lora(4)),
        *(compare_ddp(0.5), compare_ddp(1), ddp, compare_ddp(4)),
        _speedup("cuda-ddp-hook-2", title, {**ddp.contenders, "NCCL": hooked}, 3, runs=3),
        compare("hsdp", "HSDP", hsdp, 2, 1.174),
        compare("hsdp-accum", "HSDP, 2 micro-batches", hsdp.with_options(microbatches=2), 2),
        compare("fsdp1", "FSDP1", job.with_options(kind="fsdp1"), 2, 1.164),
        compare("zero2", "ZeRO-2", zero.with_options(kind="zero2"), 2),
        compare("zero3", "ZeRO-3", zero.with_options(kind="zero3"), 2),
    )
    yield compare("2x2", "FSDP2, 2 machines of 2 GPUs", replace(fsdp, workers=4, per_machine=2), 2)
    job = replace(job, workers=4, per_machine=2, settings=())
    norms = replace(job, workload="cuda_frameworks.SyncNormSteps")
    yield compare("norm", "DDP with SyncBatchNorm, 2 x 2", norms, 1, 0.97)
    megatron = replace(job, workload="cuda_frameworks.MegatronSteps", needs=("megatron",))
    compare_megatron = partial(compare, "megatron", "Megatron's DDP, 2 x 2", megatron)
    yield from _group(3, compare_megatron(1, 0.98), compare_megatron(2, 1.1))
    sharded = megatron.with_options(is_sharded=True)
    sharded = sharded.with_settings(COLLECTIVES="all", NONBLOCKING="1")
    title = "Megatron's distributed optimizer, --nonblocking, 2 x 2"
    compare_sharded = partial(compare, "distopt", title, sharded)
    yield from _group(3, compare_sharded(1, 1.0), compare_sharded(2, 1.45))


def _list_difference_rows() -> Iterator[Row]:
    copy, rows = in_one_process("differences.Differences", nbytes=256 << 20), []
    for name, title, ours, target in (
        ("compare", "compare equal weights", copy.with_options(operation="encode", rate=0.0), 0.5),
        ("encode", "encode a step of 2e-5", copy.with_options(operation="encode"), 0.25),
        ("apply", "apply a step of 2e-5", copy.with_options(operation="apply"), 0.25),
    ):
        jobs = {"gradsum": ours, "copy": copy}
        rows.append(Row(f"diff-{name}", f"{title}: speed / a copy's", jobs, SPEEDUP, target))
    yield from _group(7, *rows)


def _list_other_rows() -> Iterator[Row]:
    ours = Spec(16 * MB, workers=8, per_machine=4, servers=2, relays=True, mbit=50)
    title = "16 MB, 2 machines of 4, 50 Mbit/s"
    jobs = {"gradsum": ours, "gradsum, keys": ours.with_keys(), "Gloo": ours.with_gloo()}
    jobs["without relays"] = replace(ours, relays=False)
    yield _speedup("herring", title, jobs, 6, target=1.6, claim=claims.HERRING)
    bf16 = replace(in_lab(20, 4 * MB), workload="compressed.CompressedMean", compression="bf16")
    rows = []
    for name, form, target in ("int8", "int8", 1.5), ("topk", "topk:0.01+ef", 7.0):
        jobs = {"gradsum": replace(bf16, compression=form), "bf16": bf16}
        rows.append(_speedup(f"sum-{name}", f"4 MB as {form}, 20 Mbit/s", jobs, 5, target=target))
    yield from _group(5, *rows)
    jobs = {"gradsum": in_one_process("members.ManyMembers")}
    start = reduce_samples(median, "seconds", "cores")
    yield Row("members", "2,000 simulated workers: seconds to start", jobs, start, turns=1)
    rows = []
    for count, target in enumerate((0.98, 1.10, 1.22)):
        ours = replace(in_lab(200), servers=count, colocated=True).with_settings(TRANSPORT="auto")
        rows.append(_gloo(f"servers-{count}", f"200 Mbit/s, CPU servers = {count}", ours, target))
    yield from _group(6, *rows)


def _list_disturbance_rows() -> Iterator[Row]:
    slowdown, count = reduce_samples(median, "slowdown"), measures.count_per_second
    drizzle = Spec(workload="disturbances.JunkDrizzle").with_settings(TRANSPORT="auto")
    jobs, title = {"gradsum": drizzle}, "sums of 4 MiB beside invalid messages"
    yield from _group(
        250,
        Row("junk", f"{title}: time / undisturbed", jobs, slowdown, 1.05),
        Row("junk-rate", f"{title}: messages per s", jobs, count("messages"), 900),
    )
    jobs = {"gradsum": replace(drizzle, workload="disturbances.JunkFlood")}
    title = "a flood of invalid frames: small sums per s"
    yield Row("junk-flood", title, jobs, count("sums"), 10, turns=1)
    stalled = Spec(workload="disturbances.StalledReader", workers=4, slice_bytes=256 * KIB)
    # The stalled sum is one of constants, which would shrink.
    jobs = {"gradsum": stalled.with_settings(PACK_BYTES="0", CONDENSE="false")}
    title = "sums of 4 MiB beside a stalled reader: time / undisturbed"
    yield Row("stalled-reader", title, jobs, slowdown, 1.15, turns=15)
    intact = in_one_process("disturbances.BrokenConnections", needs=("uvloop",))
    jobs = {"gradsum": intact.with_options(breaks=0.0002), "intact": intact}
    title = "1 message in 5,000 breaks its connection: speed / intact"
    yield Row("broken", title, jobs, SPEEDUP, 0.6, turns=1)


def _list_emulation_rows() -> Iterator[Row]:
    jobs = {"TCP": Spec(system="local", workload="streams.OpposedStreams", servers=0, mbit=200)}
    least, most = measures.reduce_summary(min)._replace(relation=">="), measures.reduce_summary(max)
    title = "TCP both ways, 200 Mbit/s"
    yield from _group(
        1,
        Row("link-min", f"{title}: lower goodput / link rate", jobs, least, 0.8),
        Row("link-max", f"{title}: higher goodput / link rate", jobs, most, 1.02),
    )


def _fit_costs(name: str, keys: bool) -> Row:
    ours = replace(in_lab(0), keys=keys, io_threads=True)
    ours = ours.with_settings(CONDENSE="false")  # the simulator adds its cost itself
    jobs = {f"{kib} KiB": replace(ours, slice_bytes=kib * KIB) for kib in (64, 1024)}
    title = f"4 + 4 on loopback{', keys' * keys}: a worker's us per frame"
    return Row(name, title, jobs, measures.COSTS, turns=5, section="CPU time")


COST_ROWS: Final = {
    "plain": _fit_costs("costs", False),
    "encrypted": _fit_costs("costs-keys", True),
}
"""The rows that measure the parts of the simulator's file."""


def _list_compression_rows() -> Iterator[Row]:
    nesterov = "topk:0.01+ef+nesterov:0.9"
    forms = {
        "int8": "int8",
        "fp8": "fp8",
        "dither7": "dithering:7",
        "onebit": "onebit+ef",
        "topk": "topk:0.01+ef",
        "randomk": "randomk:0.1+ef",
    }
    speed = reduce_samples(min, "encode", "decode", "server")
    for name, form in (forms | {"int8-ef": "int8+ef", "nesterov": nesterov}).items():
        jobs = {"gradsum": in_one_process("codings.CodingSpeed", nbytes=16 << 20, compression=form)}
        yield Row(f"coding-{name}", f"{form}: CPU s per GB to encode", jobs, speed)
    training = in_one_process("convergence.Convergence")
    scores = measures.average_loss("loss", "cnn_accuracy", "mlp_accuracy")
    more = {"none": "none", "bf16": "bf16", "dither1": "dithering:1+ef"}
    for name, form in (more | forms).items():
        jobs = {"gradsum": replace(training, compression=form)}
        yield Row(f"learn-{name}", f"{form}: loss after 150 steps", jobs, scores, turns=3)
    long = training.with_options(steps=1000, falling=True, digits=False)
    for name, form in {"none": "none", "topk": nesterov}.items():
        jobs, title = (
            {"gradsum": replace(long, compression=form)},
            f"{form}: loss after 1,000 steps",
        )
        yield Row(f"learn-long-{name}", title, jobs, measures.average_loss("loss"), turns=3)


def _list_asynchronous_rows() -> Iterator[Row]:
    lockstep = replace(in_lab(20, 0), workload="local_steps.LocalSteps", latency=15.0)
    diloco = lockstep.with_options(sync_every=50)
    jobs = {
        "gradsum": diloco,
        "gradsum, overlap": diloco.with_options(fragments=4, overlap=12),
        "synchronous": lockstep,
    }
    yield _speedup(
        "diloco", "DiLoCo, simulated computation, 20 Mbit/s, 60 ms round trip", jobs, 1, target=5.0
    )
    jobs = {"gradsum": on_one_machine("diloco_loss.DilocoLoss", 4)}
    title = "held-out loss with DiLoCo / synchronous"
    yield Row("diloco-loss", title, jobs, measures.average_loss("ratio"), turns=3)
    steps = on_one_machine("straggler.StragglerSteps", 3)
    jobs = {"gradsum": steps.with_options(slack=4), "slack=0": steps}
    yield _speedup("straggler", "slack=4 beside a transient straggler", jobs, 3)


def _list_moe_rows() -> Iterator[Row]:
    for count, top_k, width in (8, 2, 512), (64, 8, 128):
        ours = on_one_machine("moe.MixtralStep", needs=TRANSFORMERS)
        ours = ours.with_options(experts=count, top_k=top_k, width=width)
        deepspeed = replace(ours.with_gloo(), needs=("transformers", "deepspeed"))
        jobs = {
            "gradsum": ours,
            "transformers": ours.with_gloo().with_options(builder="transformers"),
            "DeepSpeed MoE": deepspeed.with_options(builder="deepspeed"),
            "DeepSpeed MoE, capacity 1": deepspeed.with_options(builder="dropping"),
            "DeepSpeed AutoEP": deepspeed.with_options(builder="autoep"),
            "limit": replace(ours, system="local"),
        }
        claim, title = claims.FASTMOE if count == 64 else None, f"{count} experts, top-{top_k}"
        yield _speedup(f"moe-{count}", f"small Mixtral, {title}", jobs, 15, claim=claim)
    for count, top_k, least_saving, least_speedup in (128, 8, 3.7, 2.5), (8, 2, 1.2, None):
        by_rank = Spec(workload="moe_links.LayerPass", workers=8, per_machine=4, mbit=50)
        by_rank = replace(by_rank, servers=0, colocated=True, keys=True)
        by_rank = by_rank.with_options(experts=count, top_k=top_k)
        jobs = {
            "gradsum": by_rank.with_options(by_machine=True),
            "gradsum, by rank": by_rank,
            "DeepSpeed MoE, capacity 1": replace(by_rank.with_gloo(), needs=("deepspeed",)),
        }
        title = f"top-{top_k} of {count} experts, 2 x 4 ranks, by machine"
        saved = f"{title}: DeepSpeed's bytes / ours"
        yield from _group(
            3,
            _speedup(f"moe-link-{count}", f"{title}, 50 Mbit/s", jobs, 3, target=least_speedup),
            Row(f"moe-bytes-{count}", saved, jobs, measures.LINK_BYTES, least_saving),
        )
    for tokens in (256, 1024, 4096):
        ours = in_one_process("moe_experts.ExpertPass").with_options(tokens=tokens)
        jobs = {"gradsum": ours, "loop": ours.with_options(loop=True)}
        yield _speedup(f"experts-{tokens}", f"grouped experts, {tokens} tokens", jobs, 15)


def _list_pipeline_rows() -> Iterator[Row]:
    for size, width, length in ("large", 256, 128), ("small", 96, 64):
        ours = on_one_machine("pipelines.EqualStages").with_options(width=width, length=length)
        deepspeed = replace(ours.with_gloo(), needs=("deepspeed",))
        jobs = {
            "gradsum": ours,
            "torch.distributed.pipelining": ours.with_gloo().with_options(builder="torch"),
            "DeepSpeed": deepspeed.with_options(builder="deepspeed"),
        }
        yield _speedup(f"pipeline-{size}", f"two equal stages, width {width}", jobs, 18)
    ours = on_one_machine("pipelines.SlowDevice")
    jobs = {"gradsum": ours, "even cut": ours.with_options(even=True)}
    yield _speedup("pipeline-slow", "one of two emulated devices is 3 times slower", jobs, 4)
    fitting, titans = (on_one_machine("pipelines.MixedCluster", n).with_gloo() for n in (6, 4))
    jobs = {
        "gradsum": on_one_machine("pipelines.MixedCluster", 8),
        "DDP, equal batches": fitting,
        "DDP, TITANs only": titans,
        "DDP, batches sized by speed": fitting.with_options(by_speed=True),
    }
    yield _speedup("pipeline-mixed", "8 unequal emulated devices", jobs, 4, claim=claims.HETPIPE)
    jobs = {
        "gradsum": on_one_machine("pipelines.MixedCluster", 8).with_options(auto=True),
        "DDP, batches sized by speed": fitting.with_options(by_speed=True),
    }
    yield _speedup(
        "pipeline-auto", '8 unequal emulated devices, stages="auto"', jobs, 6, target=1.08
    )


def _list_wave_rows() -> Iterator[Row]:
    rate = on_one_machine("waves.WaveRate")
    for parts in (2, 4):
        flush = rate.with_options(parts=parts, steps=48 // parts)
        jobs = {"gradsum": flush.with_options(waves=True), "flush": flush}
        yield _speedup(f"waves-{parts}", f"2 emulated stages, in_flight={parts}", jobs, 3)
    for name, slow_steps in {"transient": 5, "permanent": 10}.items():
        strict = rate.with_options(stages=1, parts=4, waves=True, slow_steps=slow_steps)
        jobs = {"gradsum": strict.with_options(slack=4), "slack=0": strict}
        yield _speedup(f"waves-{name}", f"slack=4 beside a {name} straggler", jobs, 3)
    schedules: dict[tuple[str, str], dict[str, Any]] = {
        ("flush", "one flush per batch"): {},
        ("flush4", "four flushes per batch"): {"steps": 4},
        ("2", "in_flight=2"): {"waves": True, "parts": 2},
        ("4", "in_flight=4"): {"waves": True, "parts": 4},
        ("slack", "in_flight=4, slack=4"): {"waves": True, "parts": 4, "slack": 4},
    }
    loss = measures.average_loss("loss")
    for (name, title), options in schedules.items():
        jobs = {"gradsum": on_one_machine("waves.WaveLoss").with_options(**options)}
        yield Row(f"stale-{name}", f"{title}: held-out loss", jobs, loss, turns=2)


def _list_freezing_rows() -> Iterator[Row]:
    for samples in (2048, 384):
        ours = in_one_process("freezing.FineTuning", needs=TRANSFORMERS)
        ours = ours.with_options(samples=samples)
        jobs = {"gradsum": ours, "no freezing": ours.with_options(freezes=False)}
        title = f"MiniLM, {samples} sentences, rule and cache: speedup"
        yield Row(f"finetune-{samples}", title, jobs, measures.ACCURACY, turns=3)
    # The schedule was chosen on the seeds 10 to 12, and the row has the seeds 0 to 2.
    ours = ours.with_options(samples=2048)
    jobs = {
        "gradsum": ours.with_options(schedule=(5,)),
        "no freezing": ours.with_options(freezes=False),
    }
    title = "MiniLM, 2048 sentences, 5 blocks frozen after an epoch: speedup"
    yield Row("finetune-equal", title, jobs, measures.ACCURACY, turns=3)
    fixed, rows = on_one_machine("freezing.FreezingPipeline", needs=TRANSFORMERS), []
    replicas = fixed.with_options(adapt=("cut", "stages", "microbatches"))
    for name, title, ours, claim in (
        ("only", "freezing", fixed.with_options(adapt=()), None),
        ("cut", "and a new cut", fixed.with_options(adapt=("cut",)), None),
        ("replicas", "and replicas", replicas, None),
        ("cache", "and the cache", replicas.with_options(cached=True), claims.PIPETRANSFORMER),
    ):
        label = "gradsum, AutoFreeze with a cache" if claim else "gradsum"
        jobs, title = {label: ours, "fixed pipeline": fixed}, f"{title}: speedup of 10 epochs"
        rows.append(Row(f"freeze-{name}", title, jobs, measures.EPOCHS, turns=1, claim=claim))
    yield from _group(1, *rows)
    search = on_one_machine("pipelines.FrozenHalf")
    emulated = {
        "gradsum": search.with_options(frozen=True, microbatches=4),
        "gradsum, not frozen": search,
        "best fixed": tuple(search.with_options(microbatches=n) for n in range(2, 13, 2)),
    }
    yield _speedup("freeze-emulated", "half of 32 sleeping blocks frozen", emulated, 3)


def _list_sparse_rows() -> Iterator[Row]:
    table = Spec(GIB, workload="sparse_tables.TableStep")
    shared = table.with_settings(TRANSPORT="shm")
    jobs = {
        "gradsum": shared,
        "gradsum, attach": replace(shared, front_end="attach"),
        "gradsum, TCP": table,
        "gradsum, a tenth of the rows": replace(shared, nbytes=GIB // 10),
        "DDP over Gloo": table.with_gloo(),
    }
    yield _speedup("sparse-local", "1 GB table, 2 ranks on one machine", jobs, 40)
    for mbit in (200, 1000, 10_000):
        table = replace(table, workers=4, servers=4, mbit=mbit).with_options(zipf=1.1)
        hosted = replace(table, workload="sparse_tables.HostedStep", table_servers=4)
        prefetching, (name, rate) = hosted.with_options(prefetch=True), _name_rate(mbit)
        jobs = {
            "gradsum, replicated": table,
            "gradsum, replicated, keys": table.with_keys(),
            "gradsum, hosted": hosted,
            "gradsum, hosted, prefetch": prefetching,
            "gradsum, hosted, prefetch, keys": prefetching.with_keys(),
            "DDP over Gloo": table.with_gloo(),
        }
        rows = [_speedup(f"sparse-{name}", f"1 GB table, Zipf ids, {rate}", jobs, 20)]
        if mbit == 200:
            jobs = {
                "gradsum, hosted": hosted,
                "gradsum, hosted, keys": hosted.with_keys(),
                "gradsum, replicated": table,
                "DDP over Gloo": table.with_gloo(),
            }
            title = f"hosted 1 GB table, Zipf ids, {rate}"
            rows.append(_speedup("parallax", title, jobs, 20, claim=claims.PARALLAX))
        yield from _group(20, *rows)


def _list_hosted_rows() -> Iterator[Row]:
    table = on_one_machine("hosted_tables.Hosted", nbytes=GIB, table_servers=2, forked=False)
    torchrec = replace(table.with_gloo(), workload="hosted_tables.TorchRec", needs=("torchrec",))
    cases: tuple[tuple[str, str, int, int, dict[str, Any]], ...] = (
        ("sgd", "4 GB, SGD", 4, 1, {}),
        ("ada", "4 GB, Adagrad", 4, 1, {"optimizer": "adagrad"}),
        ("dense", "1 GB, SGD, a linear layer", 1, 1, {"dense": True}),
        ("sgd2", "1 GB, SGD, 2 replicas", 1, 2, {}),
        ("ada2", "1 GB, Adagrad, 2 replicas", 1, 2, {"optimizer": "adagrad"}),
    )
    for name, title, size, replicas, options in cases:
        ours = replace(table, nbytes=size * GIB).with_options(replicas=replicas, **options)
        peer = replace(torchrec, nbytes=size * GIB).with_options(**options)
        rows = [
            _speedup(f"table-{name}{end}", title + more, {"gradsum": job, "TorchRec": peer}, 20)
            for end, more, job in (
                ("", "", ours),
                ("-keys", ", keys", ours.with_keys()),
                ("-ahead", ", prefetch", ours.with_options(prefetch=True)),
            )
        ]
        yield from rows if size == 4 else _group(20, *rows)  # one pair at a time saves memory
    jobs = {"bags": torchrec, "sequences": torchrec.with_options(pooled=False)}
    yield _speedup("torchrec-bags", "TorchRec with bags of one id, 1 GB", jobs, 20)
    four = replace(table, table_servers=4, forked=True).with_options(compared=False)
    skewed = replace(four, nbytes=GIB // 4, workload="hosted_tables.ServerLoad")
    jobs = {"gradsum": skewed.with_options(partitions=4, zipf=1.1)}
    title = "Zipf ids, 4 servers: largest share of the rows"
    yield Row("table-load", title, jobs, measures.LARGEST_LOAD, turns=10)
    for mbit, (name, rate) in {0: ("local", "loopback"), 1000: _name_rate(1000)}.items():
        small = replace(four, nbytes=GIB // 16, mbit=mbit, per_machine=1 if mbit else 2)
        auto = small.with_options(partitions="auto")
        jobs = {f"gradsum, auto {n}": auto.with_options(name=f"auto{n}") for n in (1, 2, 3)}
        jobs |= {f"{n} partitions": small.with_options(partitions=n) for n in (1, 2, 3, 4)}
        yield _speedup(f"partitions-{name}", f"automatic partitions, {rate}", jobs, 20)


def _list_table_link_rows() -> Iterator[Row]:
    table = Spec(GIB // 8, workload="hosted_tables.Hosted", servers=0, colocated=True, keys=True)
    table = table.with_options(zipf=1.1, spread=True, compared=False)
    for ranks, mbit, targets in (4, 200, (1.8, 2.5)), (8, 50, (2.0, 1.8)):
        base = replace(table, workers=ranks, mbit=mbit)
        ours = replace(base, table_servers=ranks, tables_colocated=True)
        ours = ours.with_options(partitions=ranks)
        gloo = replace(base.with_gloo(), workload="hosted_tables.Replicated")
        torchrec = replace(gloo, workload="hosted_tables.TorchRec", needs=("torchrec",))
        peers = (
            ("gloo", "DDP over Gloo", gloo),
            ("torchrec", "TorchRec", torchrec.with_options(pooled=False)),  # bags send more bytes
        )
        title = f"{ranks} ranks, Zipf ids, {mbit} Mbit/s, keys"
        rows = [
            _speedup(f"links-{ranks}-{name}", title, {"gradsum": ours, label: job}, 3, target=least)
            for (name, label, job), least in zip(peers, targets, strict=True)
        ]
        yield from _group(3, *rows)
    dense = replace(table, workload="hosted_tables.Replicated", nbytes=32 * MB, workers=4)
    dense = replace(dense, mbit=1000, front_end="backend").with_options(sparse=False)
    row = _gloo("links-dense", "a dense table under DDP", dense, None, measures.LINK_BYTES)
    yield replace(row, turns=2)


def _list_sharing_rows() -> Iterator[Row]:
    for name, size, weight in ("equal", 2, 1), ("larger", 4, 1), ("weighted", 2, 3):
        ours = Spec(4 * MB, workload="shared_link.CompetingSums", workers=2 + size, mbit=200)
        flags = (f"--share=b={weight}",) if weight > 1 else ()
        ours = replace(ours, tenants=(("a", 2), ("b", size)), coordinator_flags=flags)
        title = f"jobs of 2 and {size}, weights 1 and {weight}: share of the second"
        share = measures.LAST_SHARE._replace(ideal=weight / (1 + weight))
        yield Row(f"share-{name}", title, {"gradsum": ours}, share, turns=1)


def _list_failure_rows() -> Iterator[Row]:
    nodes = Spec(system="local", workload="failures.KilledNode", workers=3, servers=0, mbit=1000)
    elastic = nodes.with_keys().with_settings(TRANSPORT="auto", LOCAL="auto")
    steady = elastic.with_options(period=20.0)
    jobs = {"gradsum": steady, "fixed": steady.with_options(contender="fixed")}
    title = "no failures, with relays: samples, elastic / fixed"
    yield Row("nodes-steady", title, jobs, SPEEDUP, 0.98, turns=5)
    killed, peer = elastic.with_options(kills=4, preload=True), nodes.with_options(kills=4)
    jobs = {
        "gradsum": killed.with_options(preload=False),
        "gradsum, --preload": killed,
        "torchft": replace(peer, needs=("torchft",)).with_options(contender="torchft"),
        "torchrun": peer.with_options(contender="torchrun"),
    }
    calm = {"gradsum": killed, "undisturbed": elastic.with_options(period=30.0)}
    title = "a process killed every 15 s"
    delay = reduce_samples(max, "kill_delay_s", "step_s")._replace(least_scale=0.5)
    yield from _group(
        3,
        Row("nodes-samples", f"{title}: samples / best peer's", jobs, SPEEDUP, 1.0),
        Row(
            "nodes-steps",
            f"{title}, --preload: survivors' steps / undisturbed",
            calm,
            measures.STEPS,
            0.9,
        ),
        Row(
            "nodes-kill",
            f"{title}, --preload: longest delay of a step, s",
            {"gradsum": killed},
            delay,
            1.0,
        ),
    )
    large = replace(elastic, mbit=200).with_options(kills=2, period=20.0, frozen_bytes=40 * MB)
    title = "a node joins, 66 MB of state, 200 Mbit/s: pause / (1.3 x transfer + 1 s)"
    yield Row("nodes-join", title, {"gradsum": large}, measures.JOIN_PAUSE, 1.0, turns=1)
    trainer = replace(elastic, workload="trainer_nodes.TrainerSteps")
    jobs = {"gradsum": trainer, "stock": trainer.with_options(contender="run")}
    title = "Trainer, no failures: samples / stock under gradsum run"
    yield Row("trainer-steady", title, jobs, SPEEDUP, 0.97, turns=20)
    killed = replace(elastic, workload="trainer_nodes.TrainerNodes")
    killed = killed.with_options(kills=100, period=60.0)
    jobs = {"gradsum": killed, "torchrun": killed.with_options(contender="torchrun")}
    title = "Trainer, a process killed every 60 s: speedup of 500 steps"

    def time_loss(name: str, what: str, ours: Spec, measure: Measure = measures.SECONDS) -> Row:
        title = f"Trainer, {what}: s without a step"
        return Row(f"lost-{name}", title, {"gradsum": ours}, measure, turns=1)

    yield from _group(
        1,
        Row("trainer-kills", title, jobs, SPEEDUP, 1.0),
        time_loss("process", "a process is killed", killed, reduce_samples(max, "pause_s")),
    )
    lost = replace(elastic, workload="trainer_nodes.LostMachine")
    yield time_loss("machine", "a machine without the coordinator vanishes", lost)
    lost = replace(elastic, workload="trainer_nodes.LostCoordinator")
    jobs = {"gradsum, --preload": lost.with_options(preload=True), "gradsum": lost}
    title = "the coordinator's machine vanishes, --preload: s to the next step"
    yield from _group(
        1,
        Row("failover", title, jobs, measures.SECONDS, 20),
        time_loss("coordinator", "the coordinator's machine vanishes", lost),
    )


def _list_large_job_rows() -> Iterator[Row]:
    job = in_one_process("large_jobs.LargeJobs")
    jobs = {count: job.with_options(machines=count) for count in (4, 16, 64)}
    figure, rows = "the coordinator's CPU s in the longest event", []
    for count, ours in jobs.items():
        title = f"{count} machines: {figure}"
        rows.append(Row(f"machines-{count}", title, {"gradsum": ours}, measures.SECONDS, 5))
    title, pair = "64 machines: a long event / with 16", {"gradsum": jobs[64], "16": jobs[16]}
    rows.append(Row("machines-growth", title, pair, measures.EVENT_GROWTH, 6))
    title = "64 machines: the coordinator's cores in the steady state"
    rows.append(Row("machines-steady", title, {"gradsum": jobs[64]}, measures.STEADY_CORES, 0.3))
    yield from _group(1, *rows)
    for count in (16, 64):
        title = f"{count} machines, sockets and keys: {figure}"
        connected = {"gradsum": jobs[count].with_options(uses_sockets=True)}
        yield Row(f"machines-{count}-keys", title, connected, measures.SECONDS, turns=1)


def _list_slice_rows() -> Iterator[Row]:
    for mbit, least in {20: 8, 200: 32, 1000: 128, 3000: 256, 10_000: 2048}.items():
        ours = in_lab(mbit, min(32 * MB, mbit * MB // 10))  # at most 0.8 s on a link
        fixed = tuple(replace(ours, slice_bytes=least * KIB << power) for power in range(4))
        name, rate = _name_rate(mbit)
        title = f"automatic slices, {ours.nbytes // MB} MB, {rate}"
        jobs, turns = {"gradsum": ours, "fixed": fixed}, 3 if mbit < 1000 else 7
        yield _speedup(f"slices-{name}", title, jobs, turns, target=0.91)


_SECTIONS: Final[dict[str, Iterable[Row]]] = {
    "Bytes on a link": _list_ring_rows(),
    "Stock DDP": (*_list_condensing_rows(), *_list_division_rows(), *_list_ddp_rows()),
    "Real rates": _list_real_rate_rows(),
    "Sharded training": (*_list_sharded_rows(), *_list_difference_rows()),
    "Other calls": (*_list_call_rows(), *_list_width_rows(2), *_list_width_rows(4)),
    "Real GPUs": list_fast_rows(),
    "Rates of a real GPU's machine": list_rate_rows(),
    "Emulated GPUs": _list_cuda_rows(),
    "A scale model of real machines": list_scale_rows(),
    "Unequal networks": (replace(row, runs=3) for row in _list_unequal_rows()),
    "Throughput": (
        *_list_loopback_rows(),
        *_list_link_rows(),
        *_list_busy_thread_rows(),
        *_list_training_rows(),
    ),
    "Other workloads": (*_list_other_rows(), *_list_disturbance_rows(), *_list_emulation_rows()),
    "CPU time": COST_ROWS.values(),
    "Compression": _list_compression_rows(),
    "Asynchronous training": _list_asynchronous_rows(),
    "Mixture of experts": _list_moe_rows(),
    "Pipelines": _list_pipeline_rows(),
    "Waves": _list_wave_rows(),
    "Freezing": _list_freezing_rows(),
    "Sparse gradients": _list_sparse_rows(),
    "Hosted tables": chain(_list_hosted_rows(), _list_table_link_rows()),
    "Several jobs on one link": _list_sharing_rows(),
    "Lost nodes": _list_failure_rows(),
    "Large jobs": _list_large_job_rows(),
    "Slice size": _list_slice_rows(),
}

PLOTTED_HEADLINES: Final = (
    *("amp-4+0", "amp-4+0-1g", "amp-4+0-10g"),
    *("amp-4+0-fp32", "ddp-4+0-1g-c10", "ddp-4+0-10g-c10"),
    *("scale-1x10-ddp", "scale-8x25-ddp", "scale-4x40-ddp", "scale-8x100-ddp"),
    *("scale-1x10-fsdp", "scale-8x25-fsdp", "scale-4x40-fsdp", "scale-8x100-fsdp"),
)
"""The rows of the plot by link rate: two measured jobs on three links, and two modeled on four."""

HEADLINES: Final = (*PLOTTED_HEADLINES, "real-2+0-5g", "real-2+0-10g")
"""The rows of docs/performance.md. Each is run three times, and its median counts."""


def _list_rows() -> Iterator[Row]:
    for section, rows in _SECTIONS.items():
        for row in rows:
            runs = 3 if row.name in HEADLINES else row.runs
            yield replace(row, section=section, runs=runs)


ROWS: Final = tuple(_list_rows())
SHORT_ROWS: Final = tuple(row for row in ROWS if row.section == "Throughput" and not row.claim)
REAL_RATE_ROWS: Final = tuple(row for row in ROWS if row.section == "Real rates")
GPU_SPEED_ROWS: Final = tuple(row for row in ROWS if row.section == "Real GPUs")
GPU_RATE_ROWS: Final = tuple(row for row in ROWS if row.section == "Rates of a real GPU's machine")
CUDA_ROWS: Final = tuple(row for row in ROWS if row.section == "Emulated GPUs")
SCALE_ROWS: Final = tuple(row for row in ROWS if row.section == "A scale model of real machines")
LABELS: Final = {
    "amp-4+0": "DDP with autocast's gradients, 4 machines, 200 Mbit/s",
    "amp-4+0-1g": "DDP with autocast's gradients, 4 machines, 1 Gbit/s",
    "amp-4+0-10g": "DDP with autocast's gradients, 4 machines, 10 Gbit/s",
    "amp-4+0-fp32": "DDP in plain float32, 4 machines, 200 Mbit/s",
    "ddp-4+0-1g-c10": "DDP in plain float32, 4 machines, 1 Gbit/s",
    "ddp-4+0-10g-c10": "DDP in plain float32, 4 machines, 10 Gbit/s",
    "real-2+0-5g": "all-reduces alone, 2 machines, 5 Gbit/s",
    "real-2+0-10g": "all-reduces alone, 2 machines, 10 Gbit/s",
    "scale-1x10-ddp": "DDP under autocast, 1 GPU, 10 Gbit/s",
    "scale-8x25-ddp": "DDP under autocast, 8 GPUs on NVLink, 25 Gbit/s",
    "scale-4x40-ddp": "DDP under autocast, 4 GPUs on PCIe, 40 Gbit/s",
    "scale-8x100-ddp": "DDP under autocast, 8 GPUs on NVLink, 100 Gbit/s",
    "serial-8x25-ddp": "DDP under autocast, 8 GPUs on NVLink, 25 Gbit/s",
    "serial-4x40-ddp": "DDP under autocast, 4 GPUs on PCIe, 40 Gbit/s",
    "scale-1x10-fsdp": "FSDP2, 1 GPU, 10 Gbit/s",
    "scale-8x25-fsdp": "FSDP2, 8 GPUs on NVLink, 25 Gbit/s",
    "scale-4x40-fsdp": "FSDP2, 4 GPUs on PCIe, 40 Gbit/s",
    "scale-8x100-fsdp": "FSDP2, 8 GPUs on NVLink, 100 Gbit/s",
    "serial-8x25-fsdp": "FSDP2, 8 GPUs on NVLink, 25 Gbit/s",
    "serial-4x40-fsdp": "FSDP2, 4 GPUs on PCIe, 40 Gbit/s",
    "scale-8x25-zero3": "ZeRO-3, 25 Gbit/s",
    "scale-8x25-zero2": "ZeRO-2, 25 Gbit/s",
    "zero2-nccl-8x25": "ZeRO-2 with `--compare`, 25 Gbit/s",
    "scale-8x100-zero3": "ZeRO-3, 100 Gbit/s",
    "scale-8x100-zero2": "ZeRO-2, 100 Gbit/s",
    "zero2-nccl-8x100": "ZeRO-2 with `--compare`, 100 Gbit/s",
    "ddp-4+4-200m-c10": "BytePS: DDP in plain float32, 4 + 4, 200 Mbit/s, keys",
    "vgg-fifo": "ByteScheduler: VGG-16's shape, 4 + 4, 200 Mbit/s, keys",
    "herring": "Herring: a sum of 16 MB, 2 machines of 4 ranks, 50 Mbit/s",
    "links-4-gloo": "Parallax: a hosted table, 4 machines, 200 Mbit/s, keys",
    "pipeline-auto": 'HetPipe: 8 unequal emulated devices, `stages="auto"`',
    "moe-link-128": "FastMoE: top-8 of 128 experts, 2 machines of 4 ranks, 50 Mbit/s, keys",
    "finetune-384": "PipeTransformer: fine-tuning MiniLM in one process",
    "real-4+1-10g": "BytePS: all-reduces of 100 MB, 4 + 1, 10 Gbit/s, keys",
    "bytescheduler": "ByteScheduler: a GPT-2 of 16 MB, 2 + 2, 200 Mbit/s, keys",
    "scale-vgg-4+0": "Herring: VGG-16, 4 machines of 8 GPUs, 25 Gbit/s, modeled",
    "sparse-1g": "Parallax: a replicated table of 1 GB, 4 + 4, 1 Gbit/s",
    "pipeline-large": "HetPipe: two equal stages",
    "moe-8": "FastMoE: top-2 of 8 experts, 2 ranks on one machine",
    "amp-hook": "DDP against a lossy hook, 4 machines, 200 Mbit/s",
    "real-2+0-fp32": "all-reduces of 200 MB in plain float32, 2 machines, 10 Gbit/s",
    "late-10g-strict": "a sum of 32 MB with a late rank 0, 4 + 4, 10 Gbit/s",
    "net-sites-hook": "DDP on 2 sites of 3 machines, against a hook for sites",
    "python-keys": "a sum of 32 MB beside a busy thread, 2 + 2, 1 Gbit/s",
    "digits": "a step of a small CNN, 2 ranks on one machine",
    "keys": "encrypting a sum of 100 MB over loopback TCP",
    "lost-process": "a training process",
    "lost-machine": "a machine, without warning",
    "lost-coordinator": "the coordinator's machine, without warning",
}
"""What the manual calls a row, if not by its title."""
