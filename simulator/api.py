"""The public entry point: `simulate(plan) -> Result`."""

from __future__ import annotations

from dataclasses import fields
from functools import partial
from html import escape
from os import PathLike
from typing import TYPE_CHECKING, Any

from rehearsal.simulator.output.reporting.doubts import doubts
from rehearsal.simulator.output.reporting.frames import data_frame
from rehearsal.simulator.output.reporting.notes import plan_notes
from rehearsal.simulator.output.reporting.report import text_report
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.text.python_values import builtin
from rehearsal.simulator.prediction.predict import predict
from rehearsal.simulator.prediction.results.prediction import Engine, Prediction
from rehearsal.simulator.prediction.results.unread import Unread
from rehearsal.simulator.process.writing import write_text
from rehearsal.topologies.profile import Profile

if TYPE_CHECKING:
    from matplotlib.figure import Figure

_FIELDS = tuple(each.name for each in fields(Prediction))


class Result(Unread, Prediction):
    """A `Prediction` that can also be plotted, tabulated and written as HTML."""

    __slots__ = ("_unread",)

    @property
    def notes(self) -> list[str]:
        """What the command prints as notes, such as written keys without effect."""
        seed = int(self.provenance["seed"])
        return [*plan_notes(self.plan, self.engine, seed), *doubts(self)]

    def plot(self, path: str | PathLike[str] | None = None) -> Figure:
        """Where the step goes as a matplotlib figure, written to `path` if given.

        Raises:
            UnknownFormat: the suffix of `path` is none that is written.
        """
        from rehearsal.simulator.output.plot import plot_breakdown  # noqa: PLC0415 - matplotlib is heavy

        return plot_breakdown(self, path)

    def to_html(self, path: str | PathLike[str] | None = None) -> str:
        """Prediction as one page that opens offline, written to `path` if given.

        For its bars and sliders the plan is predicted again with some keys changed.
        """
        from rehearsal.simulator.output.page import page_of  # noqa: PLC0415 - predicts, and draws

        page = page_of(self)
        if path is not None:
            write_text(path, page)
        return page

    def to_pandas(self) -> Any:
        """Messages of the step as a pandas DataFrame, a row a kind.

        Raises:
            MissingOptional: pandas is not installed.
        """
        return data_frame([row.to_json() for row in self.messages[0]])

    def _repr_html_(self) -> str:
        """Report for a notebook."""
        return f"<pre>{escape(text_report(self))}</pre>"


def simulate(  # noqa: PLR0913 - a plan, and five options
    plan: Plan | str | PathLike[str],
    *,
    engine: Engine = "event",
    seed: int = 0,
    is_folded: bool = True,
    is_expanded: bool = False,
    profile: Profile | None = None,
) -> Result:
    """Prediction of one training step of `plan`, or of a run of workers apart.

    Args:
        plan: what to train, how to split it and on what; or the file that says so.
        engine: `event` for the discrete-event simulator, `analytical` for the
            longest path.
        seed: of every random number: hashed routes, unlike times of nodes.
        is_folded: simulate one rank for all that do the same.
        is_expanded: let the event engine send every message of a collective on a
            graph by itself; slow, and a check of collectives as one job.
        profile: constants to price with; the device's own if left out.

    Raises:
        ValueError: there is no such engine.
        DeadlockError: the schedule cannot run.
    """
    prediction = predict(
        plan if isinstance(plan, Plan) else Plan.load(plan),
        engine=engine,
        seed=builtin(seed),
        is_folded=is_folded,
        is_expanded=is_expanded,
        profile=profile,
    )
    # Fields are forwarded on first access, because most are computed lazily.
    return Result.made(
        {}, {name: partial(_field, prediction, name) for name in _FIELDS}
    )


def _field(prediction: Prediction, name: str, _: Result) -> Any:
    return getattr(prediction, name)
