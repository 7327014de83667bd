"""``gradsum doctor --device`` for sharded training alone, with a stream wait removed.

The argument "input" removes a gather's wait for its input, and "upload" the wait for its uploads.
"""

import os
import sys

DEADLINE = 500


def run_worker(wait, *words):
    from gradsum.deploy.inspect.device import worker
    from gradsum.worker.data_parallel.sharded.gpu_gathers import GpuGather

    class CarelessLanes:
        def __init__(self, lanes):
            self._lanes = lanes

        def __getattr__(self, name):
            return getattr(self._lanes, name)

        def record_event(self):
            if wait == "input":
                return self._lanes.run_upload(lambda: None)  # an event of another stream
            return self._lanes.record_event()

        def wait_event(self, event):
            if wait != "upload":
                self._lanes.wait_event(event)

    def create(gather, *args, original=GpuGather.__init__, **options):
        original(gather, *args, **options)
        gather._lanes = CarelessLanes(gather._lanes)

    GpuGather.__init__ = create
    worker.main(*words)


def run_doctor(wait):
    from gradsum.deploy.inspect.device import run

    names = ["all-gather", "reduce-scatter", "fsdp2"]
    gpus = ["Fake A100"] * int(os.environ["FAKE_GPUS"])
    run._describe_machine = lambda *_: {"devices": gpus, "checks": names, "sharded_checks": names}
    run._WORKER = (sys.executable, "-m", __spec__.name, wait)
    return run.run(DEADLINE, as_json=True)


if __name__ == "__main__":
    sys.exit(run_worker(*sys.argv[1:]) if sys.argv[2:] else run_doctor(sys.argv[1]))
