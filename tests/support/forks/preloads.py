"""The sets of modules that fork servers import."""

from pathlib import Path

from tests.support import ROOT
from tests.support.forks.site.fork_client import split_path

ALWAYS = (
    "gradsum.deploy.cli.entry_point",
    "gradsum.deploy.launch.run",
    "gradsum.scheduler.coordinator.daemon",
    "gradsum.server.daemon",
    "gradsum.worker.session.session",
)
SETS = {  # in the order of their import
    "device": ("tests.device.preloaded",),
    "cuda": ("tests.cuda.preloaded",),
    "torch": (  # not gradsum.torch, which registers the backend according to a rank's variables
        "numpy.random",
        "torch._dynamo",
        "torch.distributed.checkpoint",
        "torch.distributed.fsdp",
        "torch.distributed.run",
        "gradsum.deploy.run.run",
        "gradsum.worker.data_parallel.backend.creation",
        "gradsum.worker.data_parallel.backend.override",
        "gradsum.worker.data_parallel.ddp.ddp_hook",
        "gradsum.worker.data_parallel.fsdp.fsdp_hook",
        "gradsum.worker.public.api",
        "gradsum.worker.public.wrappers",
    ),
    "trainer": (  # not Lightning, which reads the rank when it is imported
        "transformers.trainer",
        "transformers.models.gpt2.modeling_gpt2",
        "transformers.models.llama.modeling_llama",
        "trl.trainer.sft_trainer",
    ),
}
"""A module may define ``after_fork()``."""

VARIANTS = {"device": {"SIM_DEVICE": "cuda"}, "trainer": {"HF_HUB_OFFLINE": None}}
"""Variables of which each value has its own servers, with their defaults."""

OWN_SITE = str(Path(__file__).with_name("site"))
SITES = {
    OWN_SITE: (),
    str(ROOT / "deploy/service/startup"): (),
    str(ROOT / "tests/device/site"): ("device",),
}
"""Folders whose sitecustomize.py may run after the imports, with the sets that it needs."""


def choose_launcher_sets(env):
    """Return the sets for ``gradsum run``."""
    return ("cuda", "torch") if "FAKE_PYTHON" in env else ("torch",)


def choose_sets(asked, env):
    """Return the sets for scripts. With "plain" there is none, and otherwise torch is included."""
    unknown = set(asked) - {"plain", *SETS}
    assert not unknown, f"cannot preload {unknown}: choose from plain, {', '.join(SETS)}"
    if "plain" in asked:
        return ()
    names = {*asked, *choose_launcher_sets(env)}
    for path in split_path(env):
        names.update(SITES.get(path, ()))
    return tuple(name for name in SETS if name in names)


def select_variables(names, env):
    """Return the variables of ``env`` that choose a variant of these sets."""
    selected = {}
    for name in names:
        for variable, default in VARIANTS.get(name, {}).items():
            if env.get(variable, default) != default:
                selected[variable] = env[variable]
    return selected
