"""The result of `compare_trace`: measured and predicted time of each component of a step."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from dataclasses import asdict, dataclass, replace
from typing import TYPE_CHECKING, Any

from typing_extensions import override

from rehearsal.simulator.analyses.reported import Publishable
from rehearsal.simulator.analyses.reproducing.question import Question
from rehearsal.simulator.analyses.traces.findings import (
    find_plan_contradictions,
    iter_trace_findings,
    measure_launch_wait,
)
from rehearsal.simulator.analyses.traces.traced_step import TracedStep
from rehearsal.simulator.api import Result
from rehearsal.simulator.findings import Finding
from rehearsal.simulator.output.findings.answer import Answer
from rehearsal.simulator.output.findings.as_text import describe_finding
from rehearsal.simulator.output.reporting.labels import plan_name
from rehearsal.simulator.output.reporting.shared_findings import list_shared_findings
from rehearsal.simulator.output.reporting.table_formatting import format_seconds
from rehearsal.simulator.output.table import Column, Table
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.text.overrides import format_set_options
from rehearsal.simulator.prediction.results.kernel_classes import DETAILED_CLASSES, SPLIT_CLASSES
from rehearsal.simulator.prediction.results.phased_step import PHASE_LABELS
from rehearsal.simulator.prediction.results.prediction import Prediction, get_resolved_plan
from rehearsal.simulator.prediction.results.step_summary import summarize_step
from rehearsal.units import Ratio, Seconds

if TYPE_CHECKING:
    from matplotlib.figure import Figure

_CLASS_LABELS = {
    "gemm": "GEMM",
    "grouped_gemm": "grouped GEMM",
    "batch_norm": "batch norm",
    "elementwise": "element-wise",
}
_LEGENDS = ("predictions are means over GPUs", "exposed time is not overlapped with compute")
_LARGE_ERROR: Ratio = 0.1  # of the measured step
_TOTAL_SUFFIX = " under way"


def _get_error(times: Mapping[str, Any]) -> Ratio | None:
    measured = times["trace_s"]
    predicted = times["predicted_s"]
    return predicted / measured - 1 if predicted and measured else None


_COLUMNS: list[Column[tuple[str, Mapping[str, Any]]]] = [
    Column(None, "", lambda row: row[0], role="label", is_text=True),
    Column(None, "measured", lambda row: row[1]["trace_s"], format_seconds),
    Column(None, "predicted", lambda row: row[1]["predicted_s"], format_seconds),
    Column(None, "error", lambda row: _get_error(row[1]), "{:+z.0%}".format),
]


@dataclass(frozen=True, slots=True, eq=False, repr=False)
class TraceComparison(Publishable):
    """Result of `compare_trace`: measured and predicted times of one step.

    Fields:
        trace: the mean step of the traced GPUs or processes. For a directory, `trace.ranks` lists
            each rank, and `trace.late_rank` is the one that the others wait for.
        prediction: the plan's prediction; its breakdown is averaged over GPUs.
    """

    trace: TracedStep
    prediction: Result
    _diagnose: Callable[[], Any] | None = None  # returns a `Diagnosis`, or None
    _question: Question | None = None

    @property
    @override
    def rows(self) -> list[dict[str, Any]]:
        """Measured and predicted seconds per component; None where not available."""
        return [{"part": name, **_pair_times(*times)} for name, *times in self._iter_components()]

    @property
    def kernel_classes(self) -> list[dict[str, Any]]:
        """Measured and predicted seconds per kernel class; empty if the trace has no classes.

        Attention and convolutions also have `backward`, the same two times of that pass.
        """
        trace = self.trace
        if not trace.kernel_classes_s:
            return []
        predicted = summarize_step(self._update)
        rows = []
        for name in DETAILED_CLASSES:
            times = (step.kernel_classes_s.get(name, 0.0) for step in (trace, predicted))
            row = {"class": name, **_pair_times(*times)}
            if name in SPLIT_CLASSES:
                times = (step.backward_classes_s.get(name, 0.0) for step in (trace, predicted))
                row["backward"] = _pair_times(*times)
            if row["trace_s"] or row["predicted_s"]:
                rows.append(row)
        return rows

    @property
    def notes(self) -> list[str]:
        """Contradictions between trace and plan, caveats, and the causes of idle time."""
        return [*map(describe_finding, self._iter_caveats())]

    def text(self, *, explain: bool = False) -> str:
        """Return what `simulate compare` prints for a trace.

        `explain` adds overlapped communication, all causes that fit, and the most useful next run.
        """
        return self._build_report(explain=explain).text(explain=explain)

    def to_json(self) -> dict[str, Any]:
        """Return the result as JSON-serializable data, in SI base units."""
        content: dict[str, Any] = {
            "engine": self.prediction.engine,
            "trace": asdict(self.trace),
            "parts": self.rows,
            "kernel_classes": self.kernel_classes,
            "notes": self.notes,
            "findings": self.findings.to_json(),
        }
        if diagnosis := self._diagnosis:
            content |= diagnosis.to_json()
        return content

    @override
    def _name_base_plans(self) -> dict[str, Plan]:
        return {plan_name(self.prediction.plan): self.prediction.plan}

    @override
    def _draw(self) -> Figure:
        from rehearsal.simulator.analyses.plot_elements import draw_time_groups  # noqa: PLC0415 - matplotlib is heavy

        rows = self._label_rows()
        series = {str(column.heading): [*map(column.get, rows)] for column in _COLUMNS[1:3]}
        return draw_time_groups(self._heading, [label for label, _ in rows], series)

    @override
    def __repr__(self) -> str:
        return f"<TraceComparison: {self.trace.source}>"

    @property
    def _diagnosis(self) -> Any:
        return self._diagnose and self._diagnose()

    @property
    def _update(self) -> Prediction:
        """The prediction of one optimizer step."""
        return self.prediction.rollout.update if self.prediction.rollout else self.prediction

    @property
    def _is_of_one_update(self) -> bool:
        """Whether the trace shows only the trainer of an RL job, as a profiler's does."""
        return bool(self.prediction.rollout) and not (self.trace.phases_s or self.trace.is_median)

    @property
    def _heading(self) -> str:
        trace = self.trace
        title = f"{plan_name(self.prediction.plan)} vs. {trace.source}"
        if trace.num_steps > 1:
            title += f", {'median' if trace.is_median else 'mean'} of {trace.num_steps} steps"
        return title

    @override
    def _build_report(self, *, explain: bool = False) -> Answer:
        step = self.rows[0]
        times = _pair_times(step["trace_s"], step["predicted_s"])
        measured, predicted = map(format_seconds, times.values())
        text = f"a step takes {measured}, against {predicted} predicted"
        findings = [
            Finding("verdict", text, rows=(0,), figures=times),
            *self._iter_causes(),
            *self._iter_caveats(),
            *self._iter_next_steps(),
            *(Finding("legend", legend, is_relevant=False) for legend in _LEGENDS),
        ]
        tables = [Table.build(_COLUMNS, self._label_rows(explain=explain))]
        if explain and self._diagnosis:
            tables.append(self._diagnosis.build_table())
        return Answer(self._heading, tables, findings)

    def _iter_causes(self) -> Iterator[Finding]:
        """Yield the first cause that explains the step, or else its part with the largest error."""
        if diagnosis := self._diagnosis:
            findings = _iter_diagnosis_findings(diagnosis)
            is_observed = any(cause.is_observed for cause in diagnosis.explanations)
            if diagnosis.explanations and self._mostly_waits_for_host and not is_observed:
                yield from (replace(finding, is_relevant=False) for finding in findings)
            else:
                yield from findings
                if diagnosis.explanations:
                    return
        rows = self.rows
        addends = self._addends
        gaps = {
            index: abs(row["trace_s"] - row["predicted_s"])
            for index, row in enumerate(rows)
            if row["part"] in addends and None not in row.values()
        }
        if any(gaps.values()):
            index = max(gaps, key=gaps.__getitem__)
            times = _pair_times(rows[index]["trace_s"], rows[index]["predicted_s"])
            measured, predicted = map(format_seconds, times.values())
            text = f"{rows[index]['part']} differs most: {measured}, against {predicted} predicted"
            yield Finding("reason", text, rows=(index,), figures=times)
        elif diagnosis:
            yield Finding("reason", "no cause stands out from the noise of a run")

    @property
    def _mostly_waits_for_host(self) -> bool:
        """Whether the GPU's wait for a profiled host is most of a large error of the step.

        A profiler slows the host, so no cause is sized to that wait, and none can explain it.
        """
        rows = {row["part"]: row for row in self.rows}
        if "idle" not in rows or rows["idle"]["predicted_s"] is None:
            return False
        launch_wait = measure_launch_wait(self.trace, get_resolved_plan(self.prediction))
        extra_wait: Seconds = launch_wait - rows["idle"]["predicted_s"]
        error: Seconds = rows["step"]["trace_s"] - rows["step"]["predicted_s"]
        return error > _LARGE_ERROR * self.trace.step_time_s and extra_wait > error / 2

    @property
    def _addends(self) -> set[str]:
        """The names of the parts that add up to the step."""
        names = {name for name, *_ in self._iter_components() if not name.endswith(_TOTAL_SUFFIX)}
        return names - {"step"}

    def _iter_caveats(self) -> Iterator[Finding]:
        trace = self.trace
        plan = get_resolved_plan(self.prediction)
        for issue in find_plan_contradictions(trace, plan):
            yield Finding("warning", issue.problem, key=issue.key)
        yield from list_shared_findings(plan.source)
        if self._is_of_one_update:
            text = "the trace has no RL phases, so it is compared with one policy update"
            yield Finding("note", text, key="rollout")
        if not trace.has_step_count:
            text = "nothing delimits the steps, so the trace counts as one; pass --steps"
            yield Finding("warning", text)
        yield from iter_trace_findings(trace, plan)

    def _iter_next_steps(self) -> Iterator[Finding]:
        issues = [*find_plan_contradictions(self.trace, get_resolved_plan(self.prediction))]
        if issues:
            yield Finding("next step", issues[0].hint, key=issues[0].key)
        elif self._diagnosis:
            command = "simulate calibrate --from-run PLAN.toml TRACE"
            yield Finding("next step", "fit a profile to this run", command=command)
        elif not self.trace.is_profiled:
            yield Finding("next step", "to find a cause, compare a profiler trace of the job")

    def _label_rows(self, *, explain: bool = False) -> list[tuple[str, dict[str, Any]]]:
        """Return the parts and kernel classes as people read them; `rows` keeps its names."""
        parts = [row for row in self.rows if explain or not row["part"].endswith(_TOTAL_SUFFIX)]
        labelled = [(row["part"].replace(_TOTAL_SUFFIX, " total"), row) for row in parts]
        # The kernel classes of an RL job are those of one update, not of its whole step.
        prefix, end = ("one update: ", len(parts)) if self.trace.phases_s else ("compute: ", None)
        classes = []
        for row in self.kernel_classes:
            classes.append((prefix + _CLASS_LABELS.get(row["class"], row["class"]), row))
            if explain and "backward" in row:
                classes.append(("  of which backward", row["backward"]))
        end = end or 1 + next((i for i, row in enumerate(parts) if row["part"] == "compute"), 0)
        return [*labelled[:end], *classes, *labelled[end:]]

    def _iter_components(self) -> Iterator[tuple[str, Seconds | None, Seconds | None]]:
        """Yield the name, measured time and predicted time of each component of the step."""
        trace = self.trace
        prediction = self._update if self._is_of_one_update else self.prediction
        yield "step", trace.step_time_s, prediction.step_time_s
        timers = prediction.rollout.step.timers if prediction.rollout else {}
        for phase, time in trace.phases_s.items():
            yield PHASE_LABELS[phase], time, timers.get(phase)
        if trace.is_median or trace.phases_s:  # a log has no breakdown, and RL has its phases
            return

        # These components add up to the step. None marks one that the trace cannot show.
        predicted = summarize_step(prediction)
        yield "compute", trace.compute_s, predicted.compute_s
        for kind in _sort_collective_types(trace.exposed_s or {}, predicted.exposed_s):
            measured = None if trace.exposed_s is None else trace.exposed_s.get(kind, 0.0)
            yield f"exposed {kind}", measured, predicted.exposed_s.get(kind, 0.0)
        if trace.rank_wait_s is not None:
            yield "waiting for ranks", trace.rank_wait_s, 0.0
        if trace.copies_s or predicted.copies_s:
            yield "copies", None if trace.idle_s is None else trace.copies_s, predicted.copies_s
        yield "idle", trace.idle_s, predicted.idle_s

        # These totals include overlapped time. They exclude waiting if several ranks were traced.
        totals = trace.transfer_s or trace.under_way_s
        absent_time = None if trace.exposed_s is None and not totals else 0.0
        for kind in _sort_collective_types(totals, predicted.under_way_s):
            measured = totals.get(kind, absent_time)
            yield kind + _TOTAL_SUFFIX, measured, predicted.under_way_s.get(kind, 0.0)


def _iter_diagnosis_findings(diagnosis: Any) -> Iterator[Finding]:
    """Yield the likeliest cause and how to predict with it; the others are for `explain`."""
    for finding in diagnosis.list_findings():
        yield replace(finding, rows=(), is_relevant=finding.kind == "reason")  # its rows are runs
    if diagnosis.explanations and (changes := diagnosis.explanations[0].plan_changes):
        text = "predict with that cause"
        command = format_set_options(changes)
        yield Finding(
            "next step", text, overrides=changes, command=command, plan=diagnosis.plans[0]
        )


def is_log_path(path: str) -> bool:
    """Return whether a path has the extension of a training log."""
    return path.removesuffix(".gz").endswith((".log", ".out", ".err", ".txt", ".jsonl"))


def _pair_times(measured: Seconds | None, predicted: Seconds | None) -> dict[str, Any]:
    return {"trace_s": measured, "predicted_s": predicted}


def _sort_collective_types(
    measured: Mapping[str, Seconds], predicted: Mapping[str, Seconds]
) -> list[str]:
    """Return all measured and predicted collective types, the most time-consuming first."""
    max_time_by_kind = {
        kind: max(measured.get(kind, 0.0), predicted.get(kind, 0.0))
        for kind in {*measured, *predicted}
    }
    return sorted(max_time_by_kind, key=lambda kind: (-max_time_by_kind[kind], kind))
