"""How far a long computation is: one line on stderr, rewritten in place.

It appears only on a terminal, only after two seconds, and is wiped at the end, so that
logs, pipes and quick commands never see it. Every command runs under a `Heartbeat`;
work that can count its steps shows a `Progress` in its place.
"""

from __future__ import annotations

import sys
import threading
import time
from collections.abc import Callable
from contextlib import ExitStack, redirect_stderr, redirect_stdout, suppress
from shutil import get_terminal_size
from typing import Self, TextIO, cast

from rehearsal.topologies.units import Seconds, format_quantity

_PATIENCE: Seconds = 2.0  # what is done sooner needs no line
_REFRESH: Seconds = 0.1
_BEAT: Seconds = 0.5
_ROUND = 10  # per second, from which a rate is shown as an integer
_FALLBACK = (80, 24)  # columns and lines of a terminal that does not say


class Progress:
    """A line such as `scaling: 12 of 40, 1.1 a second, about 25 s left: nodes = 8`.

        with Progress("scaling", len(points)) as progress:
            for done, point in enumerate(points):
                progress.show(done, str(point))

    Args:
        what: is going on.
        total: number of things to do [1].
        stream: where the line goes; stderr if left out.
        clock: gives the time [s].
    """

    def __init__(
        self,
        what: str,
        total: int,
        *,
        stream: TextIO | None = None,
        clock: Callable[[], Seconds] = time.monotonic,
    ) -> None:
        self._what, self._total = what, total
        self._stream = sys.stderr if stream is None else stream
        self._clock = clock
        self._is_terminal = self._stream.isatty()
        self._began = self._shown_at = clock()
        self._width = 0

    def __enter__(self) -> Self:
        """Start the clock."""
        self._began = self._shown_at = self._clock()
        return self

    def __exit__(self, *error: object) -> None:
        """Wipe the line, however the work ended."""
        if self._width:
            self._write("")
            self._stream.write("\r")
            self._stream.flush()
            self._width = 0

    def show(self, done: int, detail: str = "", *, known: int = 0) -> None:
        """Rewrite the line, if it is time to.

        Args:
            done: things that are finished [1].
            detail: the thing that is next.
            known: of those that are finished, how many took no time [1].
        """
        now = self._clock()
        is_early = now - self._began < _PATIENCE or (
            self._width > 0 and now - self._shown_at < _REFRESH
        )
        if not self._is_terminal or is_early:
            return
        line = f"{self._what}: {done} of {self._total}"
        if done > known:
            rate = (done - known) / (now - self._began)
            left = (self._total - done) / rate
            pace = f"{rate:,.0f}" if rate >= _ROUND else f"{rate:.2g}"
            line += f", {pace} per second, about {format_quantity(left, 's', 2)} left"
        self._write(f"{line}: {detail}" if detail else line)
        self._shown_at = now

    def _write(self, line: str) -> None:
        """Write over the line before, of which nothing may remain."""
        columns = get_terminal_size(_FALLBACK).columns
        line = line[: columns - 1]  # a line that wraps cannot be rewritten
        self._stream.write(f"\r{line.ljust(self._width)}")
        self._stream.flush()
        self._width = len(line) or self._width


class Heartbeat:
    """A line such as `simulate predict: 5.0 s` while a command runs.

    Output to stdout or stderr wipes the line first. It stays away while the cursor is
    within another line, such as that of a `Progress`.

    Args:
        what: is running.
    """

    def __init__(self, what: str) -> None:
        self._what = what
        self._terminal = sys.stderr
        self._over = threading.Event()
        self._lock = threading.RLock()
        self._stack = ExitStack()
        self._width = 0
        self._is_line_free = True

    def __enter__(self) -> Self:
        """Start, if stderr is a terminal."""
        if self._terminal is None or not self._terminal.isatty():
            return self
        stack = self._stack
        stack.enter_context(redirect_stderr(self._shared(sys.stderr)))
        if sys.stdout is not None:  # also a pipe may end on the terminal
            stack.enter_context(redirect_stdout(self._shared(sys.stdout)))
        thread = threading.Thread(target=self._beat, daemon=True)
        thread.start()
        stack.callback(self._wipe)
        stack.callback(thread.join)
        stack.callback(self._over.set)
        return self

    def __exit__(self, *error: object) -> None:
        """Stop, and wipe the line."""
        self._stack.close()

    def _shared(self, stream: TextIO) -> TextIO:
        """A stream whose output takes precedence over the line."""

        def write(text: str) -> int:
            with self._lock:
                self._wipe()
                count = stream.write(text)
                if text and stream.isatty():
                    self._is_line_free = text.endswith(("\n", "\r"))
                return count

        return cast("TextIO", _Intercepted(stream, write))

    def _beat(self) -> None:
        began, wait = time.monotonic(), _PATIENCE
        while not self._over.wait(wait):
            line = f"{self._what}: {format_quantity(time.monotonic() - began, 's')}"
            with self._lock:
                if self._is_line_free:
                    self._width = max(self._width, len(line))
                    self._draw(line.ljust(self._width))
            wait = _BEAT

    def _wipe(self) -> None:
        if self._width:
            self._draw(f"{' ' * self._width}\r")
            self._width = 0

    def _draw(self, text: str) -> None:
        with suppress(OSError):  # the terminal may have been closed
            self._terminal.write(f"\r{text}")
            self._terminal.flush()


class _Intercepted:
    """A stream with another `write`."""

    def __init__(self, stream: TextIO, write: Callable[[str], int]) -> None:
        self._stream, self.write = stream, write

    def __getattr__(self, name: str) -> object:
        return getattr(self._stream, name)
