"""Choose the file of a new profile, and write it without losing what another calibration stored.

A calibration goes back into the profile that it extends, unless that has changed since it was read.
Any other takes a default name that is free. A file that the user names is backed up and replaced.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from itertools import count
from pathlib import Path

from rehearsal.parsing.toml_files import is_toml_path
from rehearsal.simulator.errors import PlanError, PlanIssue
from rehearsal.simulator.process.atomic_write import (
    FileLockedError,
    back_up,
    lock_file,
    log_to_stderr,
    write_text,
)

SITE_FILE = Path("site.toml")
LINKS_FILE = Path("links.toml")
MACHINE_FILE = Path("machine.toml")


class ProfileDestination:
    """Where one calibration is saved. Create it before the fit reads the profile that it extends.

    Args:
        default: The usual name of a new profile.
        extended: The profile whose measurements the new one keeps, by name or path.
        label: Goes into the name of a new profile if `default` is taken.
    """

    def __init__(
        self, default: Path = SITE_FILE, extended: str | None = None, label: str = ""
    ) -> None:
        self._default = default
        self._label = label
        self._extended = Path(extended).absolute() if extended and is_toml_path(extended) else None
        self._extended_content = _read(self._extended) if self._extended else None
        self._saved: Path | None = None

    @property
    def path(self) -> Path:
        """The file that was last saved, or else the one that `save` would choose now."""
        if known := self._saved or self._writable_extended:
            return shorten_path(known)
        names = _iter_names(self._default, self._label)
        return next(name for name in names if not os.path.lexists(name))

    def save(self, text: str, out: Path | None = None) -> Path:
        """Write a profile, and return its path.

        Raises:
            PlanError: The file is the extended profile, and has changed since it was read.
            OSError: It cannot be written.
        """
        if out is None and self._writable_extended:
            out = shorten_path(self._writable_extended)
        if out is None:
            content = text.encode()
            with claim_name(self._default, self._label, lambda old: _read(old) == content) as out:
                write_text(out, text)
        else:
            with lock_file(out):
                self._replace(out, text)
        self._saved = out.absolute()
        return out

    @property
    def _writable_extended(self) -> Path | None:
        # A profile that a site shares is often read-only, which a rename would not respect.
        return self._extended if self._extended and os.access(self._extended, os.W_OK) else None

    def _replace(self, out: Path, text: str) -> None:
        is_extended = self._extended and os.path.realpath(out) == os.path.realpath(self._extended)
        if is_extended and _read(out) not in {None, self._extended_content}:
            problem = f"{out} has changed since this calibration read it, so nothing was written"
            hint = "calibrate again, which adds this measurement to those that it has now"
            raise PlanError([PlanIssue("", problem, hint)], "the request")
        back_up(out)
        write_text(out, text)
        if is_extended:
            self._extended_content = _read(out)


@contextmanager
def claim_name(
    default: Path,
    label: str = "",
    may_replace: Callable[[Path], bool] = lambda _: False,
    log: Callable[[str], None] = log_to_stderr,
) -> Iterator[Path]:
    """Yield the first free name of `site.toml`, `site-LABEL.toml`, `site-LABEL-2.toml`, and so on.

    No other command takes that name within the context.

    Args:
        default: The first name.
        label: What the profile is of, if that is known.
        may_replace: Whether an existing file counts as free.
        log: Is told why the name is not `default`.
    """
    reasons = []
    for name in _iter_names(default, label):
        with ExitStack() as stack:
            try:
                stack.enter_context(lock_file(name, timeout=0))
            except FileLockedError as error:
                reasons.append(f"{name} is locked: {error}")
                continue
            if os.path.lexists(name) and not may_replace(name):
                reasons.append(f"{name} already exists")
                continue
            if reasons:
                log(f"{reasons[0]}, so this profile goes to {name}")
            yield name
            return


def shorten_path(path: Path) -> Path:
    """Return a path relative to the working directory, if it is in there."""
    return path.relative_to(Path.cwd()) if path.is_relative_to(Path.cwd()) else path


def _iter_names(default: Path, label: str) -> Iterator[Path]:
    yield default
    stem = default.stem
    if label:
        stem = f"{stem}-{label}"
        yield default.with_stem(stem)
    for number in count(2):
        yield default.with_stem(f"{stem}-{number}")


def _read(path: Path) -> bytes | None:
    try:
        return path.read_bytes() if path.is_file() else None
    except OSError:
        return None
