"""The public entry point: `simulate(plan) -> Result`."""

from __future__ import annotations

from dataclasses import fields
from functools import partial
from html import escape
from os import PathLike
from typing import TYPE_CHECKING, Any

from rehearsal.simulator.output.reporting.dataframes import to_data_frame
from rehearsal.simulator.output.reporting.plan_notes import plan_notes
from rehearsal.simulator.output.reporting.plausibility_warnings import plausibility_warnings
from rehearsal.simulator.output.reporting.report import text_report
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.text.builtin_types import to_builtin_types
from rehearsal.simulator.prediction.predict import predict
from rehearsal.simulator.prediction.results.lazy_fields import Unread
from rehearsal.simulator.prediction.results.prediction import Engine, Prediction, get_resolved_plan
from rehearsal.simulator.process.atomic_write import write_text
from rehearsal.topologies.profile import Profile

if TYPE_CHECKING:
    from matplotlib.figure import Figure

_PREDICTION_FIELDS = tuple(field.name for field in fields(Prediction))


class Result(Unread, Prediction):
    """What `simulate` returns: a `Prediction` with plots, tables and HTML output."""

    __slots__ = ("_unread",)  # required by `Unread`

    @property
    def notes(self) -> list[str]:
        """Notes and warnings, such as defaults used and keys that have no effect."""
        seed = int(self.provenance["seed"])
        notes = plan_notes(get_resolved_plan(self), self.engine, seed)
        return [*notes, *plausibility_warnings(self)]

    def plot(self, path: str | PathLike[str] | None = None) -> Figure:
        """Plot the step time and memory breakdown, and save it to `path` if given.

        Raises:
            UnknownFormat: `path` does not end in `.svg` or `.png`.
        """
        from rehearsal.simulator.output.plot import plot_breakdown  # noqa: PLC0415 - matplotlib is heavy

        return plot_breakdown(self, path)

    def to_html(self, path: str | PathLike[str] | None = None) -> str:
        """Return a self-contained HTML report, and save it to `path` if given.

        The sensitivity chart and the sliders simulate up to 100 variants of the plan.
        """
        from rehearsal.simulator.output.page import render_page  # noqa: PLC0415 - matplotlib is heavy

        html = render_page(self)
        if path is not None:
            write_text(path, html)
        return html

    def to_pandas(self) -> Any:
        """Return the communication table as a DataFrame, a row per collective and size.

        Raises:
            MissingOptional: pandas is not installed.
        """
        return to_data_frame([row.to_json() for row in self.messages[0]])

    def _repr_html_(self) -> str:
        """Render the text report in a notebook."""
        return f"<pre>{escape(text_report(self))}</pre>"


def simulate(  # noqa: PLR0913 - public API
    plan: Plan | str | PathLike[str],
    *,
    engine: Engine = "event",
    seed: int = 0,
    is_folded: bool = True,
    is_expanded: bool = False,
    profile: Profile | None = None,
) -> Result:
    """Predict the time, throughput and peak memory of one training step.

    Args:
        plan: a `Plan`, or the path of a plan file.
        engine: `event` for the discrete-event simulator, or `analytical` for the
            critical-path model, which ignores link contention.
        seed: random seed, for ECMP hashing, jitter and pauses.
        is_folded: simulate one representative of each group of identical ranks.
        is_expanded: on a topology graph, simulate each point-to-point message of a
            collective separately. Slow; meant for checking the collective model.
        profile: calibration constants. Default: the plan's or the device's profile.

    Raises:
        ValueError: the engine is unknown.
        DeadlockError: the pipeline schedule deadlocks.
    """
    prediction = predict(
        plan if isinstance(plan, Plan) else Plan.load(plan),
        engine=engine,
        seed=to_builtin_types(seed),
        is_folded=is_folded,
        is_expanded=is_expanded,
        profile=profile,
    )
    return wrap_prediction(prediction)


def wrap_prediction(prediction: Prediction) -> Result:
    """Add plots, tables and HTML output to a prediction."""
    # Fields are forwarded on first access, because most are computed lazily.
    return Result.made(
        {}, {name: partial(_get_field, prediction, name) for name in _PREDICTION_FIELDS}
    )


def _get_field(prediction: Prediction, name: str, _: Result) -> Any:
    return getattr(prediction, name)
