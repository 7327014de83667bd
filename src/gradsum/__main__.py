"""``python -m gradsum``: the same as the ``gradsum`` command."""

from __future__ import annotations

from gradsum.deploy.cli.entry_point import main

if __name__ == "__main__":
    raise SystemExit(main())
