"""What a fork server imports for processes with the simulated device."""

from tests.device import simulator
from tests.device.simulator import nccl  # noqa: F401 (the device's collectives)


def after_fork():
    # A context is reported only when it is created, so one from an import would hide a fault.
    assert not any(map(simulator.lib.sim_has_context, range(simulator.MAX_DEVICES)))
    simulator.configure_devices()
