"""The CURVE keys of a service, stored in a directory that ``gradsum keygen`` creates.

``ROLE.secret`` is a process's own key. ``allowed/ROLE.public`` and ``allowed/ROLE-NAME.public`` are
the keys that may connect in that role.

- One key stands for one role.
- Clients pin the public keys of the coordinator and of the servers.
- A secret that other users can read is refused.
- Secrets appear in no argument, message, log or repr.
- To revoke a key, remove its file or overwrite it. This applies to new connections.

Without such a directory, a launcher's service has a private key; see private_key.py.
"""

from __future__ import annotations

import os
import re
import stat
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Final

import zmq
from zmq.utils import z85

from gradsum.errors import ConfigError
from gradsum.proto.address import Address, parse_addresses
from gradsum.proto.key_ids import make_key_id, read_role
from gradsum.proto.transport import private_key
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
type _File = tuple[Path, int, int, int, int]


class Keys:
    """A process's own key pair, and the public keys that may connect to it."""

    is_private = False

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
        key_id = self.allowed_keys().get(key)
        return None if key_id is None else read_role(key_id)

    def allowed_keys(self) -> dict[bytes, str]:
        """Return the ID of every allowed public key, reloading the files if they have changed."""
        paths = sorted((self.folder / _ALLOWED).iterdir())
        # check each file: overwriting one does not change the directory's mtime
        files = [_fingerprint(path) for path in paths if path.suffix == ".public"]
        if files != self._files:
            names = {_read(path): path.name for path, *_ in files}
            self._allowed = {key: make_key_id(name, key) for key, name in names.items()}
            self._files = files
        return self._allowed


class PrivateKeys(Keys):
    """The one key pair that all processes of a private service have, in any role."""

    is_private = True

    def __init__(self, key: str, role: str) -> None:
        _require_curve()
        self.role = role
        self.secret = bytes(z85.encode(bytes.fromhex(key)))
        self.public = bytes(zmq.curve_public(self.secret))

    def pinned(self, role: str) -> bytes:
        """Return the service's public key."""
        return self.public

    def allowed_keys(self) -> dict[bytes, str]:
        """Return the service's key as that of a worker, which may connect everywhere."""
        return {self.public: make_key_id("worker", self.public)}


def _fingerprint(path: Path) -> _File:
    info = path.stat()
    return path, info.st_ino, info.st_size, info.st_mtime_ns, info.st_ctime_ns


def keys_of(settings: Settings, role: str) -> Keys | None:
    """Load the keys of ``role``, or else the coordinator's private key if this process has got it.

    Without either, return None. Connections to a coordinator then call ``find_private_keys``.
    Raises ConfigError if ``keys`` and ``insecure`` are both set, or if libzmq has no CURVE.
    """
    if settings.keys is None:
        key, _, address = (settings.private_key or "").partition("@")
        is_meant = address == ("" if role == "coordinator" else settings.coordinator)
        return PrivateKeys(key, role) if is_meant and private_key.is_valid(key) else None
    if settings.insecure:
        raise ConfigError(
            "the settings keys and insecure are both set, but they are mutually exclusive",
            hint="leave out --insecure: keys are enough",
        )
    _require_curve()
    return Keys(Path(settings.keys), role)


def find_private_keys(
    addresses: Iterable[Address], role: str, own: Keys | None, timeout: float = private_key.TIMEOUT
) -> Keys | None:
    """Ask a coordinator for its private key. Return None if that brings nothing new.

    ``own`` are the keys so far. Those from a directory are never replaced.
    """
    if own is not None and not own.is_private:
        return None
    if (key := private_key.find(addresses, timeout)) is None:
        return None
    found = PrivateKeys(key, role)
    return None if own is not None and own.public == found.public else found


def find_keys(settings: Settings, role: str) -> Keys | None:
    """Return the keys with which a member starts. Its coordinator may not be running yet."""
    addresses = parse_addresses(settings.coordinator or "", "coordinator")
    return keys_of(settings, role) or find_private_keys(addresses, role, None)


def _require_curve() -> None:
    if not zmq.has("curve"):
        raise ConfigError(
            "this libzmq has no CURVE support, which authentication with keys requires",
            hint="install pyzmq's own wheel: pip install pyzmq",
        )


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
