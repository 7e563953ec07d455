"""Atomic file writes, locks, backups and autosave of partial results."""

from __future__ import annotations

import os
import re
import shutil
import stat
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from itertools import count
from pathlib import Path

from rehearsal.units import Seconds

_FILE_DESCRIPTOR_PATH = re.compile(r"/dev/(?:(stdin|stdout|stderr)|fd/(\d+))")
_STANDARD_DESCRIPTORS = {"stdin": 0, "stdout": 1, "stderr": 2}
_MIN_SAVE_INTERVAL: Seconds = 0.5
_SAVE_INTERVAL_FACTOR = 20  # the interval between saves, in units of the last save's duration
_LOCK_TIMEOUT: Seconds = 10.0
_LOCK_POLL_INTERVAL: Seconds = 0.05


class FileLockedError(OSError):
    """Raised when another writer keeps the lock of a file."""


@contextmanager
def atomic_write(path: Path) -> Iterator[Path]:
    """Yield a temporary path that atomically replaces `path` on success.

    The temporary file is in the same directory and has the same suffix. If writing fails or the
    block raises, `path` is unchanged. Pipes, devices and files in read-only directories are written
    in place, once the content is complete.

    Raises:
        OSError: the content cannot be written.

    >>> with atomic_write(Path("table.csv")) as file:  # doctest: +SKIP
    ...     file.write_text("1,2")
    """
    resolved_path = Path(os.path.realpath(path))  # replace a symlink's target, not the link
    # Renames are atomic only within a file system, and writers choose the format by the suffix.
    temp_path = resolved_path.with_name(f".{os.getpid()}.{path.name}")
    if _needs_in_place_write(path, resolved_path):
        with tempfile.TemporaryDirectory() as temp_dir:
            staged_path = Path(temp_dir, path.name)
            yield staged_path
            _copy_in_place(staged_path, path)
        return
    try:
        yield temp_path
        with temp_path.open("r+b") as file:  # Windows syncs only files open for writing
            os.fsync(file.fileno())  # some file systems report a full disk only here
        if resolved_path.exists():
            shutil.copymode(resolved_path, temp_path)
        temp_path.replace(resolved_path)
    finally:
        with suppress(OSError):
            temp_path.unlink(missing_ok=True)


def write_text(path: str | os.PathLike[str], text: str) -> None:
    """Write UTF-8 text to a file atomically."""
    with atomic_write(Path(path)) as file:
        file.write_text(text, encoding="utf-8")


@contextmanager
def lock_file(path: Path, timeout: Seconds = _LOCK_TIMEOUT) -> Iterator[None]:
    """Keep other users of this lock from `path`. A file that is written in place has no lock.

    Raises:
        FileLockedError: another writer still has the lock after `timeout`.
        OSError: the lock cannot be created.
    """
    resolved_path = Path(os.path.realpath(path))
    if _needs_in_place_write(path, resolved_path):
        yield
        return
    # The file systems of clusters often lack `flock`, or apply it to one node only.
    lock_path = resolved_path.with_name(f".{resolved_path.name}.lock")
    deadline = time.monotonic() + timeout
    while True:
        with suppress(FileExistsError):
            lock_path.touch(exist_ok=False)
            break
        if time.monotonic() >= deadline:
            raise FileLockedError(f"another command is writing it (if none is, delete {lock_path})")
        time.sleep(_LOCK_POLL_INTERVAL)
    try:
        yield
    finally:
        lock_path.unlink(missing_ok=True)


def log_to_stderr(line: str) -> None:
    """Write a line to stderr, if there is one."""
    if sys.stderr is not None:  # a shell may have closed it
        sys.stderr.write(f"{line}\n")


def back_up(path: Path, log: Callable[[str], None] = log_to_stderr) -> None:
    """Copy a file to the first free `NAME.1.bak`, `NAME.2.bak`, ..., and log it.

    Does nothing unless `path` is a non-empty regular file.
    """
    is_stream = _FILE_DESCRIPTOR_PATH.fullmatch(os.fspath(path))
    if is_stream or not path.is_file() or not path.stat().st_size:
        return
    candidates = (path.with_name(f"{path.name}.{number}.bak") for number in count(1))
    backup = next(candidate for candidate in candidates if not os.path.lexists(candidate))
    with atomic_write(backup) as file:
        shutil.copy(path, file)
    log(f"backed up the previous {path} as {backup}")


def _needs_in_place_write(path: Path, target: Path) -> bool:
    """Whether `path` is a special or mounted file, or its directory is read-only."""
    if _FILE_DESCRIPTOR_PATH.fullmatch(os.fspath(path)):
        return True
    if not target.exists():
        return False
    is_regular = stat.S_ISREG(target.stat().st_mode)
    is_mounted = is_regular and target.is_mount()
    return not is_regular or is_mounted or not os.access(target.parent, os.W_OK)


def _copy_in_place(source_path: Path, path: Path) -> None:
    """Copy the bytes of `source_path` into `path` without replacing its inode."""
    match = _FILE_DESCRIPTOR_PATH.fullmatch(os.fspath(path))
    descriptor = _STANDARD_DESCRIPTORS.get(match[1]) if match and match[1] else match and match[2]
    # Reopening a redirected stdout would overwrite it from the first byte.
    destination = (
        path.open("wb") if descriptor is None else os.fdopen(os.dup(int(descriptor)), "wb")
    )
    with source_path.open("rb") as source, destination as file:
        shutil.copyfileobj(source, file)


class AutosavedFile:
    """An output file whose partial content is saved in case the program is killed.

        output = AutosavedFile(Path("table.csv"))
        output.autosave(lambda: "1,2")  # periodically writes table.partial.csv
        output.remove_partial()  # once table.csv is written

    A partial file of an earlier command is backed up before it is replaced, and never removed.

    Args:
        path: The final path. If None, nothing is saved.
    """

    def __init__(self, path: Path | None) -> None:
        self._final_path = path
        self._partial_path = None
        self._owns_partial = False
        if path and not _needs_in_place_write(path, Path(os.path.realpath(path))):
            self._partial_path = path.with_name(f"{path.stem}.partial{path.suffix}")
        self._next_save_time: Seconds = time.monotonic() + _MIN_SAVE_INTERVAL

    def autosave(self, render: Callable[[], str]) -> None:
        """Save the partial content, rate-limited so that saving stays cheap."""
        start = time.monotonic()
        if self._partial_path is None or start < self._next_save_time:
            return
        self.save_partial(render())
        end = time.monotonic()
        self._next_save_time = end + max(_MIN_SAVE_INTERVAL, _SAVE_INTERVAL_FACTOR * (end - start))

    def save_partial(self, text: str) -> None:
        """Save the partial content now, ignoring I/O errors."""
        if self._partial_path is not None:
            with suppress(OSError):
                self.claim(self._partial_path)
                write_text(self._partial_path, text)

    def claim(self, destination: Path) -> None:
        """Prepare to write a `destination`: back up a partial file that another command left."""
        if destination == self._partial_path and not self._owns_partial:
            back_up(destination)
            self._owns_partial = True

    def destination(self, *, is_complete: bool) -> Path:
        """Return the final path, or the partial one if incomplete text would overwrite a file."""
        assert self._final_path is not None, "there is no output file"
        would_overwrite = not is_complete and self._final_path.exists()
        return self._partial_path if would_overwrite and self._partial_path else self._final_path

    def finish(self, text: str, *, is_complete: bool) -> None:
        """Write `text` to the final or partial path, and delete an obsolete partial file."""
        destination = self.destination(is_complete=is_complete)
        self.claim(destination)
        write_text(destination, text)
        if destination == self._final_path:
            self.remove_partial()

    def remove_partial(self) -> None:
        """Delete the autosaved `.partial` file, if there is one."""
        if self._partial_path is not None and self._owns_partial:
            self._partial_path.unlink(missing_ok=True)
