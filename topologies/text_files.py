"""Text of the files that people bring, whatever their editor or spreadsheet saved."""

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

_MARKS = {
    codecs.BOM_UTF8: "utf-8-sig",
    codecs.BOM_UTF32_LE: "utf-32",  # begins with the mark of UTF-16
    codecs.BOM_UTF32_BE: "utf-32",
    codecs.BOM_UTF16_LE: "utf-16",
    codecs.BOM_UTF16_BE: "utf-16",
}

_FENCED = re.compile(r"\s*```[^\n]*\n(.*\n)```\s*", re.DOTALL)


class TooLarge(ValueError):  # noqa: N818 - says what holds
    """A file exceeds its size limit."""


@dataclass(eq=False)
class HeldFile:
    """The last content of a file, which is read instead once the file is deleted.

    It lives as long as a plan refers to it, so a plan outlives its temporary files.
    """

    path: Path
    content: bytes

    @override
    def __reduce__(self) -> tuple[Callable[..., HeldFile], tuple[Path, bytes]]:
        """Unpickle into the other process's registry."""
        return _held, (self.path, self.content)


_HELD: WeakValueDictionary[Path, HeldFile] = WeakValueDictionary()
_NEEDS_DISK = ContextVar("needs_disk", default=False)


def _held(path: Path, content: bytes) -> HeldFile:
    return _HELD.setdefault(path, HeldFile(path, content))


def hold(path: Path, largest: str) -> HeldFile:
    """Keep a file readable while the result is referenced; raises as `read_bytes`."""
    return _HELD.get(path.absolute()) or _held(path.absolute(), read_bytes(path, largest))


@contextmanager
def from_disk() -> Iterator[None]:
    """Treat deleted files as missing, even if they are held."""
    token = _NEEDS_DISK.set(True)
    try:
        yield
    finally:
        _NEEDS_DISK.reset(token)


def read_bytes(path: Path, largest: str) -> bytes:
    """Content of a file, unless it has more than a size such as `10 MB`.

    Raises:
        OSError: it cannot be read.
        TooLarge: it is larger.
    """
    size = int(parse_quantity(largest, "B"))
    held = _HELD.get(path.absolute())
    try:
        with path.open("rb") as file:
            content = file.read(size + 1)
    except FileNotFoundError:
        if held is None or _NEEDS_DISK.get():
            raise
        content = held.content
    if len(content) > size:
        raise TooLarge(f"it is larger than {largest}")
    if held:
        held.content = content
    return content


def decoded(content: bytes) -> str:
    r"""Text of a file: UTF-8, or what its byte-order mark says.

    Lines may end as on old Macs, and all may stand in a fence of Markdown, as copied
    from a chat or a page.

    Raises:
        UnicodeDecodeError: it is in a code page, which it does not name, or no text.

    >>> decoded("Größe".encode("utf-16")), decoded(b"\xef\xbb\xbf1")
    ('Größe', '1')
    >>> decoded(b"```toml\na = 1\n```"), decoded(b"a = 1\rb = 2\r")
    ('a = 1\n', 'a = 1\nb = 2\n')
    """
    encoding = next((e for mark, e in _MARKS.items() if content.startswith(mark)), None)
    text = content.decode(encoding or "utf-8")
    if "\n" not in text:
        text = text.replace("\r", "\n")
    fenced = _FENCED.fullmatch(text)
    return fenced[1] if fenced else text
