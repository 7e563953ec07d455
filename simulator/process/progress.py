"""A one-line progress indicator on stderr, updated in place.

The line appears only on a terminal and only after two seconds. It is cleared at the end, so logs,
pipes and quick commands never see it. Every command runs under a `Heartbeat`. Work with a known
number of steps shows a `Progress` instead. In a notebook, both are tqdm bars.
"""

from __future__ import annotations

import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, redirect_stderr, redirect_stdout, suppress
from contextvars import ContextVar
from shutil import get_terminal_size
from typing import Self, TextIO, cast

from rehearsal.simulator.process.notebook_progress import NotebookBar, is_notebook_stream
from rehearsal.topologies.units import Seconds, format_quantity

_INITIAL_DELAY: Seconds = 2.0  # faster work shows no progress line
_REFRESH_INTERVAL: Seconds = 0.1
_HEARTBEAT_INTERVAL: Seconds = 0.5
_MIN_INTEGER_RATE = 10  # rates [1/s] from here on are shown as integers
_open_progress: ContextVar[Progress | None] = ContextVar("_open_progress", default=None)


class Progress:
    """A line such as `scaling: 12 of 40, 1.1 per second, about 25 s left`.

        with Progress("scaling", len(points)) as progress:
            for num_done, point in enumerate(points):
                progress.update(num_done, str(point))

    Inside another `Progress`, it draws no line of its own but adds its count to the outer one.

    Args:
        stream: Output stream. Defaults to stderr.
        clock: Returns the current time [s].
    """

    def __init__(
        self,
        label: str,
        total: int,
        *,
        stream: TextIO | None = None,
        clock: Callable[[], Seconds] = time.monotonic,
    ) -> None:
        self._label = label
        self._total = total
        self._stream = sys.stderr if stream is None else stream
        self._clock = clock
        self._is_terminal = self._stream.isatty()
        self._start_time = self._last_update_time = clock()
        self._line_width = 0
        is_notebook = is_notebook_stream(self._stream)
        self._bar = NotebookBar(label, total) if is_notebook else None
        self._outer: Progress | None = None
        self._last_update = (0, "", 0)

    def __enter__(self) -> Self:
        """Start timing the work, for the progress rate."""
        self._outer = _open_progress.get()
        _open_progress.set(self)
        self._start_time = self._last_update_time = self._clock()
        return self

    def __exit__(self, *exc_info: object) -> None:
        """Clear the progress line, even after an exception."""
        _open_progress.set(self._outer)
        if self._bar:
            self._bar.clear()
        if self._line_width:
            self._write("")
            self._stream.write("\r")
            self._stream.flush()
            self._line_width = 0

    def update(self, num_done: int, detail: str = "", *, num_cached: int = 0) -> None:
        """Redraw the progress line, at most once per refresh interval.

        Args:
            num_done: Number of completed items.
            detail: Description of the current item.
            num_cached: Completed items that took no time and do not count for the rate.
        """
        self._last_update = (num_done, detail, num_cached)
        self._draw()

    def _draw(self, inner_detail: str = "") -> None:
        num_done, detail, num_cached = self._last_update
        detail = "; ".join(filter(None, (detail, inner_detail)))
        if self._outer:
            count = f"{self._label}: {num_done} of {self._total}" if self._total > 1 else ""
            self._outer._draw(": ".join(filter(None, (count, detail))))  # noqa: SLF001 - its own class
            return
        now = self._clock()
        has_drawn = self._last_update_time > self._start_time
        is_too_soon = now - self._start_time < _INITIAL_DELAY or (
            has_drawn and now - self._last_update_time < _REFRESH_INTERVAL
        )
        if is_too_soon or not (self._is_terminal or self._bar):
            return
        self._last_update_time = now
        if self._bar:
            self._bar.draw(num_done, detail, now - self._start_time, num_cached)
            return
        line = f"{self._label}: {num_done} of {self._total}"
        if num_done > num_cached:
            rate = (num_done - num_cached) / (now - self._start_time)
            remaining_time = (self._total - num_done) / rate
            rate_text = f"{rate:,.0f}" if rate >= _MIN_INTEGER_RATE else f"{rate:.2g}"
            line += (
                f", {rate_text} per second, about {format_quantity(remaining_time, 's', 2)} left"
            )
        self._write(f"{line}: {detail}" if detail else line)

    def _write(self, line: str) -> None:
        """Overwrite the progress line on the terminal with `line`."""
        terminal_width = get_terminal_size().columns
        line = line[: terminal_width - 1]  # a line that wraps cannot be rewritten
        self._stream.write(f"\r{line.ljust(self._line_width)}")
        self._stream.flush()
        self._line_width = len(line) or self._line_width


@contextmanager
def show_elapsed_time(label: str) -> Iterator[None]:
    """In a notebook, show the elapsed time of work that has no known number of steps.

    On a terminal, the command's `Heartbeat` does that.
    """
    if not is_notebook_stream(sys.stderr) or _open_progress.get():
        yield
        return
    stop_event = threading.Event()
    with Progress(label, 0) as progress:

        def redraw_until_stopped() -> None:
            while not stop_event.wait(_HEARTBEAT_INTERVAL):
                progress.update(0)

        thread = threading.Thread(target=redraw_until_stopped, daemon=True)
        thread.start()
        try:
            yield
        finally:
            stop_event.set()
            thread.join()


class Heartbeat:
    """An elapsed-time line such as `simulate predict: 5.0 s`.

    Any output to stdout or stderr clears the line first. The line is not drawn while the cursor is
    in the middle of another line, such as that of a `Progress`.
    """

    def __init__(self, label: str) -> None:
        self._label = label
        self._terminal = sys.stderr
        self._stop_event = threading.Event()
        self._lock = threading.RLock()
        self._exit_stack = ExitStack()
        self._line_width = 0
        self._is_at_line_start = True

    def __enter__(self) -> Self:
        """Start the background thread if stderr is a terminal."""
        if self._terminal is None or not self._terminal.isatty():
            return self
        stack = self._exit_stack
        stack.enter_context(redirect_stderr(self._wrap_stream(sys.stderr)))
        if sys.stdout is not None:  # piped output can still reach the terminal
            stack.enter_context(redirect_stdout(self._wrap_stream(sys.stdout)))
        thread = threading.Thread(target=self._redraw_until_stopped, daemon=True)
        thread.start()
        # Callbacks run in reverse: stop the thread, join it, then clear.
        stack.callback(self._clear)
        stack.callback(thread.join)
        stack.callback(self._stop_event.set)
        return self

    def __exit__(self, *exc_info: object) -> None:
        """Stop the background thread and clear the elapsed-time line."""
        self._exit_stack.close()

    def _wrap_stream(self, stream: TextIO) -> TextIO:
        """Wrap `stream` so that each write clears the heartbeat line first."""

        def write(text: str) -> int:
            with self._lock:
                self._clear()
                num_written = stream.write(text)
                if text and stream.isatty():
                    self._is_at_line_start = text.endswith(("\n", "\r"))
                return num_written

        return cast("TextIO", _StreamProxy(stream, write))

    def _redraw_until_stopped(self) -> None:
        start_time = time.monotonic()
        timeout = _INITIAL_DELAY
        while not self._stop_event.wait(timeout):
            line = f"{self._label}: {format_quantity(time.monotonic() - start_time, 's')}"
            with self._lock:
                if self._is_at_line_start:
                    self._line_width = max(self._line_width, len(line))
                    self._draw(line.ljust(self._line_width))
            timeout = _HEARTBEAT_INTERVAL

    def _clear(self) -> None:
        if self._line_width:
            self._draw(f"{' ' * self._line_width}\r")
            self._line_width = 0

    def _draw(self, text: str) -> None:
        with suppress(OSError):  # the terminal may have been closed
            self._terminal.write(f"\r{text}")
            self._terminal.flush()


class _StreamProxy:
    """A proxy for a stream that replaces its `write` method."""

    def __init__(self, stream: TextIO, write: Callable[[str], int]) -> None:
        self._stream = stream
        self.write = write

    def __getattr__(self, name: str) -> object:
        return getattr(self._stream, name)
