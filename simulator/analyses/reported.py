"""The base classes of results that have one table report and one plot.

JSON, CSV, DataFrames, HTML and `explain` hold every range. These need further predictions, and can
take several times as long as the plain report.
"""

from __future__ import annotations

import os
from abc import abstractmethod
from collections.abc import Mapping
from typing import TYPE_CHECKING

from rehearsal.simulator.output.findings.answer import Answer
from rehearsal.simulator.output.findings.collection import Findings
from rehearsal.simulator.output.notebook import notebook_html
from rehearsal.simulator.output.reporting.dataframes import Tabular
from rehearsal.simulator.planning.text.overwrite_protection import check_output_paths
from rehearsal.simulator.process.atomic_write import write_text

if TYPE_CHECKING:
    from matplotlib.figure import Figure

    from rehearsal.simulator.analyses.reproducing.question import Question
    from rehearsal.simulator.planning.plan_file import PlanFile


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


class Publishable(Reported):
    """A result that also has an HTML page. Its function has the decorator `records_question`."""

    __slots__ = ()

    if TYPE_CHECKING:

        @property
        def _question(self) -> Question | None:
            """A field of each subclass; None for a part of another result."""

    @abstractmethod
    def _name_base_plans(self) -> Mapping[str, PlanFile]:
        """Return the plans that the question names, in order, by their names in the report."""

    def to_html(self, path: str | os.PathLike[str] | None = None) -> str:
        """Return a self-contained HTML page, and save it to `path` if given.

        It has the decision, the plot, the table and the findings, and then the command and the
        plans that reproduce it.
        """
        # ruff: disable[PLC0415] - only a page needs these
        from rehearsal.simulator.analyses.reproducing.local_paths import LocalFolders
        from rehearsal.simulator.analyses.reproducing.recipe import (
            build_recipe,
            list_question_files,
        )
        from rehearsal.simulator.output.html_page.answer_page import render_answer_page
        # ruff: enable[PLC0415]

        plans = self._name_base_plans()
        inputs = list_question_files(self._question, [*plans.values()])
        check_output_paths(inputs, path)
        folders = LocalFolders(inputs)
        recipe = build_recipe(self._question, plans, folders) if self._question else None
        html = folders.hide(render_answer_page(self._build_report(), self._draw, recipe))
        if path is not None:
            write_text(path, html)
        return html
