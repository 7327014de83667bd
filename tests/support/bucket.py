"""Makes a directory behave like Mountpoint for S3, for the Python code of this process.

An audit hook refuses renames, links, locks, changes of metadata and appends. Overwriting and
deleting need flags. A directory vanishes after its last file. The hook cannot see seeks, or the
calls of native code. ``Express`` and ``GcsFuse`` imitate mounts that rename some files.
"""

import contextlib
import errno
import functools
import os
import sys
from pathlib import Path

_REFUSED = {"os.rename", "os.link", "os.symlink", "os.chmod", "os.chown", "os.utime", "os.truncate"}
_REFUSED |= {"os.setxattr", "fcntl.flock", "fcntl.lockf"}
_LOOKUPS = {"open", "os.listdir", "os.mkdir", "os.scandir"}
_mounted = []


class Bucket:
    """A mount, which lasts for a ``with`` block.

    Attributes:
        remains: If ``records``, what a kill would leave at each change: contents by relative path.
            A file that was being written appears both missing and cut in half.
    """

    def __init__(self, root, *, deletes=True, overwrites=False, code=errno.ENOSYS, records=False):
        self.root = Path(root).absolute()
        self.remains = []
        self._deletes = deletes
        self._overwrites = overwrites
        self._code = code
        self._records = records
        self._written = None
        self._is_recording = False
        self._emptied = set()
        self.is_cached = False  # Mountpoint still shows a vanished directory for about a second

    def __enter__(self):
        self.root.mkdir(parents=True, exist_ok=True)
        _mounted.append(self)
        return self

    def __exit__(self, *_):
        _mounted.remove(self)
        self._record()

    def check_call(self, event, arguments):
        """Raise the error of the mount, if it has one for an audited call."""
        if self._is_recording:
            return
        if event in _LOOKUPS and not self.is_cached:
            self.forget_directories()
        if event in _REFUSED:
            paths = arguments[:2] if event in ("os.rename", "os.link") else arguments[:1]
            if event == "os.symlink":
                paths = arguments[1:2]
            if any(self._contains(_resolve(path)) for path in paths):
                if event == "os.rename":
                    os.lstat(arguments[0])
                _fail(self._code)
        elif event == "os.remove" and self._contains(path := _resolve(*arguments)):
            if path.exists() and not self._deletes:
                _fail(errno.EPERM)
            self._record()
            if path.exists():
                self._emptied.add(path.parent)
        elif event == "open" and not isinstance(arguments[0], int):
            self._check_open(_resolve(arguments[0]), arguments[2])

    def forget_directories(self):
        """Remove the directories that have lost their last file, also those made by mkdir."""
        while self._emptied:
            folder = self._emptied.pop()
            with contextlib.suppress(OSError):
                while folder != self.root:
                    folder.rmdir()
                    folder = folder.parent

    def _check_open(self, path, flags):
        if not flags & (os.O_WRONLY | os.O_RDWR) or not self._contains(path):
            return
        if path.exists():
            if flags & os.O_EXCL:
                return
            if not (self._overwrites and flags & os.O_TRUNC):
                _fail(errno.EPERM)
        self._record()
        self._written = str(path.relative_to(self.root))

    def _contains(self, path):
        return path.is_relative_to(self.root)

    def _record(self):
        if not self._records:
            return
        self._is_recording = True
        files = read_files(self.root)
        self._is_recording = False
        states = [files]
        if self._written in files:
            content = files[self._written]
            states.insert(0, files | {self._written: content[: len(content) // 2]})
        self._written = None
        for state in states:
            state = {name: data for name, data in state.items() if ".probe-" not in name}
            if state not in self.remains:
                self.remains.append(state)


class Express(Bucket):
    """Mountpoint for S3 Express One Zone: it renames files, onto others only if it overwrites."""

    def check_call(self, event, arguments):
        if event != "os.rename" or not self._contains(source := _resolve(arguments[0])):
            super().check_call(event, arguments)
            return
        source.lstat()
        target = _resolve(arguments[1])
        if not self._contains(target):
            _fail(errno.EXDEV)
        if source.is_dir():
            _fail(errno.EPERM)
        if target.exists() and not self._overwrites:
            _fail(errno.EEXIST)
        self._record()
        self._emptied.add(source.parent)


class GcsFuse(Bucket):
    """Renames files, but no directory that has any, and has no hard links."""

    def check_call(self, event, arguments):
        if event in ("os.rename", "os.link") and self._contains(path := _resolve(arguments[0])):
            if event == "os.link":
                _fail(errno.ENOSYS)
            if path.is_dir() and any(path.iterdir()):
                _fail(errno.EMFILE)


MOUNTS = {
    "general": Bucket,
    "express": Express,
    "express with overwriting": functools.partial(Express, overwrites=True),
}
"""Mountpoint with the options that the manual recommends."""


def read_files(root):
    """Return the contents of all files by relative path. Empty directories do not persist."""
    files = filter(Path.is_file, Path(root).rglob("*"))
    return {str(path.relative_to(root)): path.read_bytes() for path in files}


def write_files(root, files):
    """Create a directory with the result of ``read_files``, and return it."""
    for name, content in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_bytes(content)
    return root


def _resolve(path, directory=-1):
    if hasattr(path, "fileno"):
        path = path.fileno()
    with contextlib.suppress(OSError):
        if isinstance(path, int):
            return Path(os.readlink(f"/proc/self/fd/{path}"))
        if directory not in (-1, None):
            return Path(os.readlink(f"/proc/self/fd/{directory}"), os.fsdecode(path))
    return Path(os.path.abspath(str(path)))


def _fail(code):
    raise OSError(code, os.strerror(code))


def _audit(event, arguments):
    for bucket in _mounted:
        bucket.check_call(event, arguments)


sys.addaudithook(_audit)
