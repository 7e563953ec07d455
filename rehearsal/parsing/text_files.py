"""Read users' text files, whatever encoding their editor or spreadsheet chose."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from pathlib import Path
from typing import Literal
from weakref import WeakValueDictionary

from typing_extensions import override

from rehearsal.units import parse_quantity


class NotTextError(ValueError):
    """Raised for a file that is binary or uses a legacy code page.

    Args:
        preceding_text: The file's text up to the first invalid byte.
    """

    def __init__(self, preceding_text: str) -> None:
        super().__init__(preceding_text)
        self.line = preceding_text.count("\n") + 1
        self.column = len(preceding_text) - preceding_text.rfind("\n")

    @override
    def __str__(self) -> str:
        return f"is not UTF-8 text in line {self.line}; save it as UTF-8"


class FileTooLargeError(ValueError):
    """Raised when a file exceeds its size limit."""


@dataclass(eq=False)
class PinnedFile:
    """A file's cached content, which `read_bytes` returns after the file is deleted.

    It lives as long as a plan refers to it, so a plan outlives its temporary files.
    """

    path: Path
    content: bytes

    @override
    def __reduce__(self) -> tuple[Callable[..., PinnedFile], tuple[Path, bytes]]:
        """Pickle so that unpickling registers the cached file in the receiving process."""
        return _register_pinned_file, (self.path, self.content)


_PINNED_FILES: WeakValueDictionary[Path, PinnedFile] = WeakValueDictionary()
_IGNORE_PINNED = ContextVar("ignore_pinned", default=False)


def _register_pinned_file(path: Path, content: bytes) -> PinnedFile:
    return _PINNED_FILES.setdefault(path, PinnedFile(path, content))


def pin_file(path: Path, max_size: str) -> PinnedFile:
    """Cache a file's content so that it survives deletion while the result is referenced."""
    return _PINNED_FILES.get(path.absolute()) or _register_pinned_file(
        path.absolute(), read_bytes(path, max_size)
    )


@contextmanager
def ignore_pinned_files() -> Iterator[None]:
    """Treat deleted files as missing, even if `pin_file` cached their content."""
    token = _IGNORE_PINNED.set(True)
    try:
        yield
    finally:
        _IGNORE_PINNED.reset(token)


def read_bytes(path: Path, max_size: str) -> bytes:
    """Read a file of at most `max_size`, such as `10 MB`.

    Raises:
        OSError: The file cannot be read.
        FileTooLargeError: The file is larger.
    """
    max_bytes = int(parse_quantity(max_size, "B"))
    pinned = _PINNED_FILES.get(path.absolute())
    try:
        with path.open("rb") as file:
            # One extra byte reveals an oversized file without reading all of it.
            content = file.read(max_bytes + 1)
    except FileNotFoundError:
        if pinned is None or _IGNORE_PINNED.get():
            raise
        content = pinned.content
    if len(content) > max_bytes:
        raise FileTooLargeError(f"it is larger than {max_size}")
    if pinned:
        pinned.content = content
    return content


def decode_text(content: bytes | bytearray, errors: Literal["strict", "replace"] = "strict") -> str:
    r"""Decode a file as UTF-8, UTF-16 or UTF-32, and convert classic Mac line endings.

    Args:
        errors: "replace" suits logs, into which any program may have written any bytes.

    Raises:
        NotTextError: `errors` is "strict", and the content is binary or uses a legacy code page.

    >>> decode_text("Größe".encode("utf-16")), decode_text(b"\xef\xbb\xbfa = 1\rb = 2\r")
    ('Größe', 'a = 1\nb = 2\n')
    """
    try:
        text = content.decode(json.detect_encoding(content), errors)
    except UnicodeDecodeError as error:
        raise NotTextError(error.object[: error.start].decode(error.encoding)) from None
    return text if "\n" in text else text.replace("\r", "\n")
