"""The base class of results that have one table report and one plot.

JSON, CSV, DataFrames, HTML and `explain` hold every range. These need further predictions, and can
take several times as long as the plain report.
"""

from __future__ import annotations

import os
from abc import abstractmethod
from typing import TYPE_CHECKING

from rehearsal.simulator.output.findings.answer import Answer
from rehearsal.simulator.output.findings.collection import Findings
from rehearsal.simulator.output.notebook import notebook_html
from rehearsal.simulator.output.reporting.dataframes import Tabular

if TYPE_CHECKING:
    from matplotlib.figure import Figure


class Reported(Tabular):
    """A result that notebooks display as its report."""

    __slots__ = ()

    @abstractmethod
    def _build_report(self) -> Answer: ...

    @property
    def findings(self) -> Findings:
        """Everything that the report says besides its table, with `explain`, as records."""
        return self._build_report().findings

    def _build_bare_report(self) -> Answer:
        """Return what can be shown after Ctrl-C, without further predictions."""
        raise KeyboardInterrupt

    @abstractmethod
    def _draw(self) -> Figure:
        """Draw the figure; it imports matplotlib only now, since that is slow."""

    def plot(self, path: str | os.PathLike[str] | None = None) -> Figure:
        """Plot what the report shows, and save the figure to `path` if given.

        Raises:
            UnknownFormat: `path` does not end in `.svg` or `.png`.
        """
        from rehearsal.simulator.output.plot.style import render_figure  # noqa: PLC0415 - matplotlib is heavy

        return render_figure(self._draw, path)

    @notebook_html
    def _repr_html_(self) -> str:
        try:
            return self._build_report().to_html()
        except KeyboardInterrupt:
            return self._build_bare_report().to_html()
