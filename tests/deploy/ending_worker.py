"""A worker without torch that opens a session, and then runs the code in its argument."""

import os
import sys

from gradsum import config, errors
from gradsum.worker.session.session import Session

PHRASES = """leaving the job as asked
gradsum.errors.GradsumError: job 'j' was stopped by the command gradsum stop
gradsum.errors.StallTimeout: the job did not start
ConfigError: --preload failed
RuntimeError: Connection closed by peer
gradsum.errors.Unreachable: no answer
gradsum.errors.PeerLost: rank 1 is gone"""


def leave():
    session.leave_soon()
    session.drain.exit()


def lose(kind="PeerLost", text="rank 1 is gone"):
    """Fail the job on the I/O thread, as the coordinator's message does."""
    session.io_thread.post(lambda now: session.job.fail(getattr(errors, kind)(text)))
    assert session.job.ended.wait(60)


def fail(*error):
    lose(*error)
    session.check()


def hide():
    os.dup2(os.open(os.devnull, os.O_WRONLY), 2)


settings = config.load({}, os.environ)
if settings.launcher:
    session = Session.open(settings)
else:  # the test has no coordinator
    session = Session(settings)
    session.io_thread.start()
exec(sys.argv[1])
