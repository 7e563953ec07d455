"""A tqdm progress bar for Jupyter kernels, whose stderr is not a terminal.

The bar is text rather than a widget, so it needs no extension and leaves nothing in a saved
notebook.
"""

from __future__ import annotations

import sys
from importlib import import_module
from typing import Any, TextIO

from rehearsal.topologies.units import Seconds

_BAR_WIDTH = 110  # characters
_COUNT_FORMAT = "{l_bar}{bar:20}| {n_fmt}/{total_fmt} [{elapsed}<{remaining}{postfix}]"
_ELAPSED_FORMAT = "{desc} [{elapsed}{postfix}]"


def is_notebook_stream(stream: TextIO | None) -> bool:
    """Return whether a stream writes to the cells of a Jupyter kernel."""
    iostream = sys.modules.get("ipykernel.iostream")
    return iostream is not None and isinstance(stream, iostream.OutStream)


class NotebookBar:
    """A bar that appears when it is first drawn. With a `total` of 0 it shows only the time."""

    def __init__(self, label: str, total: int) -> None:
        self._label = label
        self._total = total
        self._bar: Any = None

    def draw(self, num_done: int, detail: str, elapsed: Seconds, num_cached: int = 0) -> None:
        """Show the number of completed items; cached ones do not count for the rate."""
        if self._bar is None:
            self._bar = import_module("tqdm").tqdm(
                desc=self._label,
                total=self._total or None,
                file=sys.stdout,  # JupyterLab would keep a red box for stderr
                leave=False,
                ncols=_BAR_WIDTH,
                smoothing=0,
                bar_format=_COUNT_FORMAT if self._total else _ELAPSED_FORMAT,
            )
            self._bar.start_t -= elapsed  # the work began before the bar appeared
        self._bar.n = num_done
        self._bar.initial = num_cached
        self._bar.set_postfix_str(detail)

    def clear(self) -> None:
        """Remove the bar."""
        if self._bar is not None:
            self._bar.close()
            self._bar = None
