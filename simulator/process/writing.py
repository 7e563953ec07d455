"""Files that are whole or untouched, however the program ends while it writes them."""

from __future__ import annotations

import os
import re
import shutil
import stat
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from itertools import count
from pathlib import Path

from rehearsal.topologies.units import Seconds

_OPEN_FILE = re.compile(r"/dev/(?:(stdin|stdout|stderr)|fd/(\d+))")
_STREAMS = {"stdin": 0, "stdout": 1, "stderr": 2}


@contextmanager
def whole_file(path: Path) -> Iterator[Path]:
    """A file to write in place of `path`, which it then replaces.

    It stands beside `path` and ends in the same name. If writing fails, or the block is
    left by an exception, `path` stays as it was. Pipes, devices and files whose folder
    takes no others are written directly, once the content is whole.

    Raises:
        OSError: the content cannot be written.

    >>> with whole_file(Path("table.csv")) as file:  # doctest: +SKIP
    ...     file.write_text("1,2")
    """
    target = Path(os.path.realpath(path))
    beside = target.with_name(f".{os.getpid()}.{path.name}")
    if _is_written_directly(path, target):
        with tempfile.TemporaryDirectory() as folder:
            content = Path(folder, path.name)
            yield content
            _copy(content, path)
        return
    try:
        yield beside
        with beside.open("r+b") as file:  # Windows syncs only files open for writing
            os.fsync(file.fileno())  # some file systems say only now that they are full
        if target.exists():
            shutil.copymode(target, beside)
        beside.replace(target)
    finally:
        with suppress(OSError):
            beside.unlink(missing_ok=True)


def write_text(path: str | os.PathLike[str], text: str) -> None:
    """Replace a file atomically by UTF-8 text."""
    with whole_file(Path(path)) as file:
        file.write_text(text, encoding="utf-8")


def back_up(path: Path, say: Callable[[str], None]) -> None:
    """Copy a file to the first free `NAME.1.bak`, `NAME.2.bak`, ..., and say so.

    Does nothing if there is nothing to lose: no regular file, or an empty one.
    """
    is_stream = _OPEN_FILE.fullmatch(os.fspath(path))
    if is_stream or not path.is_file() or not path.stat().st_size:
        return
    names = (path.with_name(f"{path.name}.{number}.bak") for number in count(1))
    backup = next(name for name in names if not name.exists())
    with whole_file(backup) as file:
        shutil.copyfile(path, file)
    say(f"backed up the previous {path} as {backup}")


def _is_written_directly(path: Path, target: Path) -> bool:
    """Whether a file is no regular one, or nothing may be created beside it."""
    if _OPEN_FILE.fullmatch(os.fspath(path)):
        return True
    if not target.exists():
        return False
    is_regular = stat.S_ISREG(target.stat().st_mode)
    is_mounted = is_regular and target.is_mount()
    return not is_regular or is_mounted or not os.access(target.parent, os.W_OK)


def _copy(content: Path, path: Path) -> None:
    """Write the bytes of a file into another that stays the same file."""
    stream = _OPEN_FILE.fullmatch(os.fspath(path))
    number = _STREAMS.get(stream[1]) if stream and stream[1] else stream and stream[2]
    # Another `open` of a redirected stdout would begin at its first byte.
    into = path.open("wb") if number is None else os.fdopen(os.dup(int(number)), "wb")
    with content.open("rb") as source, into as file:
        shutil.copyfileobj(source, file)


class Draft:
    """What is finished of a file, kept beside it in case the program is killed.

        draft = Draft(Path("table.csv"))
        draft.keep(lambda: "1,2")  # in table.partial.csv, now and then
        draft.drop()  # once table.csv is written

    Args:
        path: of the file, once all of it is finished; without one, nothing is kept.
    """

    def __init__(self, path: Path | None) -> None:
        self._whole, self._path = path, None
        if path and not _is_written_directly(path, Path(os.path.realpath(path))):
            self._path = path.with_name(f"{path.stem}.partial{path.suffix}")
        self._next: Seconds = time.monotonic() + _PAUSE

    def keep(self, text: Callable[[], str]) -> None:
        """Write what is finished, if that takes little beside the work itself."""
        begin = time.monotonic()
        if self._path is None or begin < self._next:
            return
        self.save(text())
        end = time.monotonic()
        self._next = end + max(_PAUSE, _SHARE * (end - begin))

    def save(self, text: str) -> None:
        """Write what is finished now; a failure does not stop the work."""
        if self._path is not None:
            with suppress(OSError):
                write_text(self._path, text)

    def place(self, *, is_whole: bool) -> Path:
        """Where content belongs: beside an older file if it is a part, else there."""
        assert self._whole is not None, "only text that is written to a file has a destination path"
        is_beside = not is_whole and self._whole.exists()
        return self._path if is_beside and self._path else self._whole

    def finish(self, text: str, *, is_whole: bool) -> None:
        """Write what is finished to its place.

        Args:
            text: that is finished.
            is_whole: whether that is all.
        """
        place = self.place(is_whole=is_whole)
        write_text(place, text)
        if place == self._whole:
            self.drop()

    def drop(self) -> None:
        """Remove what was kept."""
        if self._path is not None:
            self._path.unlink(missing_ok=True)


_PAUSE: Seconds = 0.5
_SHARE = 20  # times as long as writing took
