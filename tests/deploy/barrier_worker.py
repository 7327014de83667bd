"""A worker without torch, which passes barriers until the file "finish" exists.

It waits while the file "hold-RANK" exists, and raises the error that "fail-RANK" names.
"""

import os
import time
from pathlib import Path

from gradsum import config, errors
from gradsum.worker.session.session import Session

RANK, LIFE = os.environ["RANK"], os.environ.get("GRADSUM_RESTART_COUNT", "0")
print(f"start {LIFE}")
while Path(f"hold-{RANK}").exists():
    time.sleep(0.05)
session = Session.open(config.load({}, os.environ))
Path(os.environ["GRADSUM_NODE"], "elastic").touch()  # as init_node_group does
print(f"running {LIFE} with {session.size} of {session.places} at {session.settings.coordinator}")
while not any(session.gather("finish", Path("finish").exists()).values()):
    time.sleep(0.05)
    if (file := Path(f"fail-{RANK}")).exists():
        raise getattr(errors, file.read_text())("on purpose")
session.close()
