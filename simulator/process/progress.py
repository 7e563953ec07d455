"""Progress bars, drawn by tqdm.

A bar appears only on a terminal or in a notebook, and only after a second. It is cleared at the
end, so logs, pipes and quick commands never see it, and do not import tqdm. Every command runs
under a `Heartbeat`. Work with a known number of steps shows a `Progress` instead.

In a notebook the bar is text rather than a widget, so it needs no extension and leaves nothing in a
saved notebook.
"""

from __future__ import annotations

import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, redirect_stderr, redirect_stdout, suppress
from contextvars import ContextVar
from functools import cache
from importlib import import_module
from shutil import get_terminal_size
from time import monotonic
from typing import Any, Self, TextIO, cast

from rehearsal.units import Seconds

_INITIAL_DELAY: Seconds = 1.0  # faster work shows no bar
_REFRESH_INTERVAL: Seconds = 0.1
_TICK_INTERVAL: Seconds = 0.25
_NOTEBOOK_WIDTH = 110  # characters
_COUNT_FORMAT = "{l_bar}{bar:10}| {n_fmt}/{total_fmt} [{elapsed}<{remaining}{postfix}]"
_ELAPSED_FORMAT = "{desc} [{elapsed}{postfix}]"
_LOCK = threading.RLock()
"""Shared by tqdm and the heartbeats, which call each other and could deadlock with two locks."""
_open_progress: ContextVar[Progress | None] = ContextVar("_open_progress", default=None)


def _is_notebook_stream(stream: TextIO | None) -> bool:
    """Return whether a stream writes to the cells of a Jupyter kernel."""
    iostream = sys.modules.get("ipykernel.iostream")
    return iostream is not None and isinstance(stream, iostream.OutStream)


@cache
def _load_bar_class() -> Any:
    """Return a tqdm without a monitor thread, whose lock is not that of the user's own bars."""
    return type("Bar", (import_module("tqdm").tqdm,), {"monitor_interval": 0, "_lock": _LOCK})


def _open_bar(label: str, total: int, stream: TextIO, elapsed: Seconds) -> Any:
    """Return a bar that its first `update` draws. With a `total` of 0 it shows only the time."""
    is_notebook = _is_notebook_stream(stream)
    columns, lines = get_terminal_size()
    bar = _load_bar_class()(
        desc=label,
        total=total or None,
        file=sys.stdout if is_notebook else stream,  # JupyterLab would keep a red box for stderr
        leave=False,
        position=0,
        ncols=_NOTEBOOK_WIDTH if is_notebook else columns - 1,  # a wrapped line cannot be redrawn
        nrows=lines,
        delay=_INITIAL_DELAY,
        mininterval=_REFRESH_INTERVAL,
        miniters=0,
        smoothing=0,
        bar_format=_COUNT_FORMAT if total else _ELAPSED_FORMAT,
    )
    # The work began before the bar appeared.
    bar.start_t -= elapsed
    bar.last_print_t -= elapsed
    return bar


class Progress:
    """A bar such as `scaling:  30%|███       | 12/40 [00:11<00:25, nodes = 8]`.

        with Progress("scaling", len(points)) as progress:
            for num_done, point in enumerate(points):
                progress.update(num_done, str(point))

    Inside another `Progress`, it draws no bar of its own but adds its count to the outer one.

    Fields:
        is_shown: Whether anybody sees it, so that its details are worth working out.
    """

    def __init__(self, label: str, total: int) -> None:
        self._label = label
        self._total = total
        self._stream = sys.stderr
        self.is_shown = self._stream.isatty() or _is_notebook_stream(self._stream)
        self._start_time = monotonic()
        self._bar: Any = None
        self._outer: Progress | None = None
        self._last_update = (0, "", 0)

    def __enter__(self) -> Self:
        """Start timing the work, for the progress rate."""
        self._outer = _open_progress.get()
        self.is_shown = self._outer.is_shown if self._outer else self.is_shown
        _open_progress.set(self)
        self._start_time = monotonic()
        return self

    def __exit__(self, *exc_info: object) -> None:
        """Clear the bar, even after an exception."""
        _open_progress.set(self._outer)
        if self._bar is not None:
            self._bar.close()

    def update(self, num_done: int, detail: str = "", *, num_cached: int = 0) -> None:
        """Redraw the bar, at most once per refresh interval.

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
        with _LOCK:
            if self._bar is None:
                elapsed = monotonic() - self._start_time
                if not self.is_shown or elapsed < _INITIAL_DELAY:
                    return
                self._bar = _open_bar(self._label, self._total, self._stream, elapsed)
            self._bar.initial = num_cached
            self._bar.set_postfix_str(detail, refresh=False)
            self._bar.update(num_done - self._bar.n)

    @contextmanager
    def ticking(self) -> Iterator[None]:
        """Redraw the bar from a thread, for work that can go long without an update."""
        if not self.is_shown:
            yield
            return
        stop_event = threading.Event()

        def redraw_until_stopped() -> None:
            while not stop_event.wait(_TICK_INTERVAL):
                with suppress(OSError):  # the terminal may have been closed
                    self._draw()

        thread = threading.Thread(target=redraw_until_stopped, daemon=True)
        thread.start()
        try:
            yield
        finally:
            stop_event.set()
            thread.join()


@contextmanager
def show_elapsed_time(label: str) -> Iterator[None]:
    """In a notebook, show the elapsed time of work that has no known number of steps.

    On a terminal, the command's `Heartbeat` does that.
    """
    if not _is_notebook_stream(sys.stderr) or _open_progress.get():
        yield
        return
    with Progress(label, 0) as progress, progress.ticking():
        yield


class Heartbeat:
    """An elapsed-time line such as `simulate predict [00:05]`.

    Any output to stdout or stderr clears the line first. The line is not drawn while the cursor is
    in the middle of another line, such as that of a `Progress`.
    """

    def __init__(self, label: str) -> None:
        self._label = label
        self._terminal = sys.stderr
        self._stop_event = threading.Event()
        self._exit_stack = ExitStack()
        self._bar: Any = None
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
            with _LOCK:
                self._clear()
                num_written = stream.write(text)
                if text and stream.isatty():
                    self._is_at_line_start = text.endswith(("\n", "\r"))
                return num_written

        return cast("TextIO", _StreamProxy(stream, write))

    def _redraw_until_stopped(self) -> None:
        start_time = monotonic()
        timeout = _INITIAL_DELAY
        while not self._stop_event.wait(timeout):
            with _LOCK, suppress(OSError):  # the terminal may have been closed
                if self._is_at_line_start:
                    self._draw(monotonic() - start_time)
            timeout = _TICK_INTERVAL

    def _draw(self, elapsed: Seconds) -> None:
        if self._bar is None:
            self._bar = _open_bar(self._label, 0, self._terminal, elapsed)
        self._bar.update(0)

    def _clear(self) -> None:
        bar = self._bar
        self._bar = None
        if bar is not None:
            with suppress(OSError):
                bar.close()


class _StreamProxy:
    """A proxy for a stream that replaces its `write` method."""

    def __init__(self, stream: TextIO, write: Callable[[str], int]) -> None:
        self._stream = stream
        self.write = write

    def __getattr__(self, name: str) -> object:
        return getattr(self._stream, name)
