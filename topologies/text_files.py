"""Read users' text files, whatever encoding their editor or spreadsheet chose."""

from __future__ import annotations

import codecs
import re
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from pathlib import Path
from weakref import WeakValueDictionary

from typing_extensions import override

from rehearsal.topologies.units import parse_quantity

_ENCODING_BY_BOM = {
    codecs.BOM_UTF8: "utf-8-sig",
    codecs.BOM_UTF32_LE: "utf-32",  # must precede UTF-16, whose BOM is its prefix
    codecs.BOM_UTF32_BE: "utf-32",
    codecs.BOM_UTF16_LE: "utf-16",
    codecs.BOM_UTF16_BE: "utf-16",
}

_MARKDOWN_FENCE = re.compile(r"\s*```[^\n]*\n(.*\n)```\s*", re.DOTALL)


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


def decode_text(content: bytes) -> str:
    r"""Decode a file as UTF-8, or as its byte-order mark specifies.

    Classic Mac line endings are converted, and an enclosing Markdown code fence is removed.

    Raises:
        UnicodeDecodeError: The content is binary or uses a legacy code page.

    >>> decode_text("Größe".encode("utf-16")), decode_text(b"\xef\xbb\xbf1")
    ('Größe', '1')
    >>> decode_text(b"```toml\na = 1\n```"), decode_text(b"a = 1\rb = 2\r")
    ('a = 1\n', 'a = 1\nb = 2\n')
    """
    encoding = next(
        (codec for bom, codec in _ENCODING_BY_BOM.items() if content.startswith(bom)), None
    )
    text = content.decode(encoding or "utf-8")
    if "\n" not in text:
        text = text.replace("\r", "\n")
    fence_match = _MARKDOWN_FENCE.fullmatch(text)
    return fence_match[1] if fence_match else text
