"""The CURVE keys of a service, stored in a directory that ``gradsum keygen`` creates.

``ROLE.secret`` is a process's own key. ``allowed/ROLE.public`` and ``allowed/ROLE-NAME.public`` are
the keys that may connect in that role.

- One key stands for one role.
- Clients pin the public keys of the coordinator and of the servers.
- A secret that other users can read is refused.
- Secrets appear in no argument, message, log or repr.
- To revoke a key, remove its file or overwrite it. This applies to new connections.
"""

from __future__ import annotations

import os
import re
import stat
from collections.abc import Sequence
from pathlib import Path
from typing import Final, TypeAlias

import zmq

from gradsum.errors import ConfigError
from gradsum.settings.table import Settings
from gradsum.system import textfile

ROLES: Final = ("coordinator", "server", "worker", "admin")

RELAY: Final = "relay"
"""The role of a relay, which uses the same key as the workers on its machine."""

ADMITS: Final = {
    "coordinator": ("server", "worker", "admin"),
    "server": ("worker",),
    "worker": ("worker",),
}
"""Roles that may connect to a coordinator, to a server, and to a relay."""

ENDED: Final = "ended during the handshake"
"""The outcome of a connection that closed before it had shown a key."""

_KEY: Final = re.compile(rb"[0-9a-zA-Z.\-:+=^!/*?&<>()\[\]{}@%$#]{40}")
_ALLOWED: Final = "allowed"
_File: TypeAlias = tuple[Path, int, int, int, int]


class Keys:
    """A process's own key pair, and the public keys that may connect to it."""

    def __init__(self, folder: Path, role: str) -> None:
        """Load the key pair of ``role``.

        Raise ConfigError if the secret file is missing, invalid or readable by other users.
        """
        self.folder = folder
        self.role = role
        self.secret = _read_secret(folder / f"{role}.secret")
        self.public = bytes(zmq.curve_public(self.secret))
        self._allowed: dict[bytes, str] = {}
        self._files: list[_File] = []

    def pinned(self, role: str) -> bytes:
        """Return the public key that a coordinator, server or relay must have."""
        if role == RELAY:
            return self.public
        return _read(self.folder / _ALLOWED / f"{role}.public")

    def role_of(self, key: bytes) -> str | None:
        """Return the role of a public key, or None if the key is not allowed."""
        return self.allowed_keys().get(key)

    def allowed_keys(self) -> dict[bytes, str]:
        """Return the role of every allowed public key, reloading the files if they have changed."""
        paths = sorted((self.folder / _ALLOWED).iterdir())
        # check each file: overwriting one does not change the directory's mtime
        files = [_fingerprint(path) for path in paths if path.suffix == ".public"]
        if files != self._files:
            self._allowed = {_read(path): re.split("[-.]", path.name)[0] for path, *_ in files}
            self._files = files
        return self._allowed


def _fingerprint(path: Path) -> _File:
    info = path.stat()
    return path, info.st_ino, info.st_size, info.st_mtime_ns, info.st_ctime_ns


def keys_of(settings: Settings, role: str) -> Keys | None:
    """Load the keys of ``role``, or return None if the ``keys`` setting is unset.

    Raises ConfigError if ``keys`` and ``insecure`` are both set, or if libzmq has no CURVE.
    """
    if settings.keys is None:
        return None
    if settings.insecure:
        raise ConfigError(
            "the settings keys and insecure are both set, but they are mutually exclusive",
            hint="leave out --insecure: keys are enough",
        )
    if not zmq.has("curve"):
        raise ConfigError(
            "this libzmq has no CURVE support, which authentication with keys requires",
            hint="install pyzmq's own wheel: pip install pyzmq",
        )
    return Keys(Path(settings.keys), role)


def _read(path: Path) -> bytes:
    try:
        text = textfile.read(path).strip().encode()
    except OSError as error:
        hint = "check the key directory; for a new service, create one with gradsum keygen DIR"
        if path.name == "admin.secret" and (path.parent / _ALLOWED).is_dir():
            hint = (
                "top, status and the other queries need the admin's key: run them where gradsum "
                "keygen created it, or copy admin.secret from there"
            )
        raise ConfigError(
            f"cannot read key file {path}: {error.strerror}",
            hint=hint,
        ) from None
    except ValueError as error:
        raise ConfigError(f"cannot read key file {path}: {error}") from None
    if not _KEY.fullmatch(text):
        raise ConfigError(f"key file {path} holds no key", hint="one line of 40 characters, Z85")
    return text


def _read_secret(path: Path) -> bytes:
    found = _read(path)
    info = path.stat()
    mode = stat.S_IMODE(info.st_mode)
    if mode & (0o037 if _is_mounted_secret(info) else 0o077):
        raise ConfigError(
            f"key file {path} can be read by others (mode {mode:04o})",
            hint=f"chmod 600 {path}; where it is mounted read-only, have it belong to root and to "
            "a group of this process with mode 0440 (Kubernetes: defaultMode and fsGroup), or copy "
            "the directory first",
        )
    return found


def _is_mounted_secret(info: os.stat_result) -> bool:
    """Return whether a file belongs to root and to one of this process's groups, as mounted secrets
    do.

    When running as root, the file must also be read-only.
    """
    in_group = info.st_gid in (os.getegid(), *os.getgroups())
    return info.st_uid == 0 and in_group and (os.geteuid() != 0 or not info.st_mode & stat.S_IWUSR)


def generate(folder: Path, roles: Sequence[str] = ROLES) -> list[Path]:
    """Write a key pair for each role and return the paths. Raise ConfigError if one exists."""
    allowed = folder / _ALLOWED
    places = [(folder / f"{role}.secret", allowed / f"{role}.public") for role in roles]
    there = [path for pair in places for path in pair if path.exists()]
    if there:
        raise ConfigError(
            f"cannot generate keys: {there[0]} exists",
            hint="use another directory; keys are never overwritten",
        )
    try:
        folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        allowed.mkdir(exist_ok=True)
        for secret_file, public_file in places:
            public, secret = zmq.curve_keypair()
            _write(secret_file, bytes(secret), 0o600)
            _write(public_file, bytes(public), 0o644)
    except OSError as error:
        raise ConfigError(f"cannot write keys to {error.filename}: {error.strerror}") from None
    return [path for pair in places for path in pair]


def _write(path: Path, key: bytes, mode: int) -> None:
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_NOFOLLOW, mode)
    with os.fdopen(descriptor, "wb") as file:
        file.write(key + b"\n")
