"""What `learn` says besides its table: which plan reaches the target first, why, and what next."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from rehearsal.parsing.name_matching import join_names
from rehearsal.simulator.analyses.scaling.quantities import TIE_TOLERANCE
from rehearsal.simulator.findings import Finding
from rehearsal.simulator.output.reporting.table_formatting import format_rate, format_seconds
from rehearsal.simulator.prediction.sweeping.ratio_range import format_ratio

_MAX_NAMED_PLANS = 3
_TIME = "time_to_target_s"


class Run(NamedTuple):
    """A row of the table.

    Fields:
        row: Its index in the result's rows.
        panel: Its swept values in words; empty if there is only one panel.
        figures: As in the result's rows.
    """

    row: int
    panel: str
    name: str
    figures: Mapping[str, Any]

    @property
    def has_reached_target(self) -> bool:
        """Whether it reached the target loss, and did not diverge later."""
        return self.figures[_TIME] is not None and self.figures["diverged_at_s"] is None


def list_learning_findings(runs: Sequence[Run]) -> list[Finding]:
    """Return the winner for each combination of swept values, and the next step."""
    findings: list[Finding] = []
    for panel in dict.fromkeys(run.panel for run in runs):
        findings += _iter_panel([run for run in runs if run.panel == panel])
    return [*findings, *_list_next_steps(runs)]


def _iter_panel(runs: Sequence[Run]) -> Iterator[Finding]:
    scope = f"at {runs[0].panel}, " if runs[0].panel else ""
    reached = sorted(
        (run for run in runs if run.has_reached_target), key=lambda r: r.figures[_TIME]
    )
    if not reached:
        yield Finding("verdict", f"{scope}no plan reaches the target", rows=_list_rows(runs))
        yield _explain_miss(scope, runs)
        return
    best = reached[0]
    time = best.figures[_TIME]
    text = f"{scope}{best.name} reaches the target in {format_seconds(time)}"
    yield Finding("best", text, rows=(best.row,), figures={_TIME: time})
    if reached[1:] and time:
        rival = reached[1]
        ratio = rival.figures[_TIME] / time
        factor = "about" if ratio < 1 + TIE_TOLERANCE else f"{format_ratio(ratio)} times"
        text = f"{scope}{rival.name} takes {factor} as long"
        yield Finding("runner-up", text, rows=(best.row, rival.row), figures={"ratio": ratio})
    yield _explain_pace(scope, reached[:2])


def _explain_pace(scope: str, runs: Sequence[Run]) -> Finding:
    """Give the updates that the best run and its rival need, and how fast they make them."""
    clauses = []
    figures: dict[str, float] = {}
    for run, prefix in zip(runs, ("", "rival_"), strict=False):
        updates = run.figures["updates_to_target"]
        rate = run.figures["updates_per_s"]
        clauses.append(f"{run.name} needs {updates:,} updates at {format_rate(rate)} per second")
        figures |= {f"{prefix}updates_to_target": updates, f"{prefix}updates_per_s": rate}
    return Finding("reason", scope + "; ".join(clauses), rows=_list_rows(runs), figures=figures)


def _explain_miss(scope: str, runs: Sequence[Run]) -> Finding:
    stable = [run for run in runs if run.figures["diverged_at_s"] is None]
    if not stable:
        return Finding("reason", f"{scope}every run diverges", rows=_list_rows(runs))
    closest = min(stable, key=lambda run: run.figures["final_loss"])
    loss = closest.figures["final_loss"]
    text = f"{scope}the lowest final loss is {loss:.3g}, with {closest.name}"
    return Finding("reason", text, rows=(closest.row,), figures={"final_loss": loss})


def _list_next_steps(runs: Sequence[Run]) -> list[Finding]:
    steps = []
    if capped := [run for run in runs if run.figures["is_largest_rate"]]:
        text = "the largest learning rate tried was the best; raise it with `--rate` or `rates=`"
        where = _name_runs(capped) if len(capped) < len(runs) else ""
        steps.append(Finding("next step", text, rows=_list_rows(capped), where=where))
    if all(run.figures["diverged_at_s"] is not None for run in runs):
        steps.append(Finding("next step", "try smaller learning rates with `--rate` or `rates=`"))
    elif not any(run.has_reached_target for run in runs):
        steps.append(Finding("next step", "train for longer with `--batches` or `batches=`"))
    elif not steps:
        text = "this task is a small proxy, so confirm the result with a short run of your model"
        steps.append(Finding("next step", text))
    return steps


def _list_rows(runs: Sequence[Run]) -> tuple[int, ...]:
    return tuple(run.row for run in runs)


def _name_runs(runs: Sequence[Run]) -> str:
    names = [f"{run.name} at {run.panel}" if run.panel else run.name for run in runs]
    if len(names) > _MAX_NAMED_PLANS:
        num_named = _MAX_NAMED_PLANS - 1
        names[num_named:] = [f"{len(names) - num_named} more"]
    return join_names(names, "and")
