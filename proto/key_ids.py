"""The ID of an allowed key: its user and its public half, as in ``worker-ann KEY``. No I/O.

The user is the name of the key's file up to a ``+``. So ``worker-ann.public`` and
``worker-ann+laptop.public`` are keys of one user, and may join each other's jobs (E19).
"""

from __future__ import annotations

import os
import re
from urllib.parse import quote


def make_key_id(file_name: str, public: bytes) -> str:
    """Return the ID of the public key in a file of ``allowed/``."""
    user = file_name.removesuffix(".public").partition("+")[0]
    return f"{quote(os.fsencode(user))} {public.decode()}"


def read_user(key_id: str) -> str:
    """Return the user of a key, such as ``worker-ann``."""
    return key_id.partition(" ")[0]


def read_role(key_id: str) -> str:
    """Return the role of a key, such as ``worker``."""
    return re.split("[-.]", read_user(key_id))[0]


def may_join(job_key: str, key_id: str) -> bool:
    """Return whether a key may join the job that ``job_key`` has started.

    The same key may, even if its file has been renamed meanwhile. A job without a key admits all.
    """
    if not job_key:
        return True
    job_user, _, job_public = job_key.partition(" ")
    user, _, public = key_id.partition(" ")
    return user == job_user or public == job_public
