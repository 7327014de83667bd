"""These tests need the packages that ``make test-jobs`` installs."""

import os
from importlib.util import find_spec

collect_ignore_glob = [] if find_spec("trl") else ["*.py"]
os.environ.setdefault("HF_HUB_DISABLE_PROGRESS_BARS", "1")
