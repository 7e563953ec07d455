"""Read the Chrome traces that `simulate --trace` and `simulate validate --trace` write."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence
from math import inf
from typing import Any

from rehearsal.simulator.analyses.traces.interval_union import Interval, IntervalUnion
from rehearsal.simulator.analyses.traces.rank_matching import combine_ranks
from rehearsal.simulator.analyses.traces.rank_trace import RankTrace, TracedCollective
from rehearsal.simulator.analyses.traces.traced_step import (
    InvalidTraceError,
    TracedDevice,
    TracedStep,
    classify_collective,
    event_interval,
)
from rehearsal.simulator.prediction.results.step_summary import (
    PHASED_SUMMARY_FORMAT,
    SUMMARY_FORMAT,
    SUMMARY_KEY,
)
from rehearsal.simulator.profiles.step_components import PHASE_PARAMETERS

_Event = Mapping[str, Any]
_SIMULATED_SOURCE = "simulated timeline"


def read_own_trace(document: Mapping[str, Any], events: Sequence[_Event]) -> TracedStep | None:
    """Return the step of a trace that Rehearsal wrote; None for any other trace.

    Of a validation, it returns the measured step.

    Raises:
        InvalidTraceError: A later version wrote the trace.
    """
    if SUMMARY_KEY in document:
        return _read_summary(document[SUMMARY_KEY])
    names = {
        (event.get("name"), str(event.get("pid")), str(event.get("tid"))): str(args.get("name"))
        for event in events
        if event.get("ph") == "M"
        and event.get("name") in ("process_name", "thread_name")
        and isinstance(args := event.get("args"), Mapping)
    }
    spans = [event for event in events if event.get("ph") == "X"]
    processes = {
        name.partition(";")[0]: pid  # a remark on the hardware may follow
        for (kind, pid, _), name in names.items()
        if kind == "process_name"
    }
    if processes.keys() == {"predicted", "measured"}:
        pid = processes["measured"]
        return _read_validation(
            [
                (names["thread_name", pid, str(span["tid"])], span)
                for span in spans
                if str(span["pid"]) == pid
            ]
        )
    if spans and all(
        isinstance(s.get("args"), Mapping) and "compute_us" in s["args"] for s in spans
    ):
        return _read_without_summary(spans)
    return None


def _read_summary(summary: Mapping[str, Any]) -> TracedStep:
    if summary["format"] not in (SUMMARY_FORMAT, PHASED_SUMMARY_FORMAT):
        problem = f"has a step summary of format {summary['format']!r:.20}"
        hint = f"this version reads formats up to {PHASED_SUMMARY_FORMAT}; update it"
        raise InvalidTraceError(problem, hint)
    whole = summary
    phases = {}
    if summary["format"] == PHASED_SUMMARY_FORMAT:
        whole = summary["phased_step"]
        phases = {name: float(whole["phases_s"][name]) for name in PHASE_PARAMETERS}
    if not all(0 <= time < inf for time in phases.values()):
        raise InvalidTraceError("the time of a phase is negative or not finite", "")
    tables: dict[str, Any] = {
        name: {str(key): float(time) for key, time in dict(summary[name]).items()}
        for name in ("exposed_s", "under_way_s", "kernel_classes_s", "backward_classes_s")
    }
    return TracedStep(
        source=_SIMULATED_SOURCE,
        num_steps=1,
        step_time_s=float(whole["step_time_s"]),
        phases_s={name: time for name, time in phases.items() if time},
        compute_s=float(summary["compute_s"]),
        idle_s=float(summary["idle_s"]),
        world_size=int(summary["world_size"]),
        device=TracedDevice(name=str(summary["device"])),
        copies_s=float(summary["copies_s"]),
        is_simulated=True,
        **tables,
    )


def _read_without_summary(spans: Sequence[_Event]) -> TracedStep:
    """Return the step and compute time of a timeline that an earlier version exported."""
    intervals = [event_interval(span) for span in spans]
    step_time = max(end for _, end in intervals) - min(start for start, _ in intervals)
    compute_time = sum(
        event_interval({"ts": 0, "dur": span["args"]["compute_us"]})[1] for span in spans
    )
    num_gpus = len({str(span.get("pid")) for span in spans})
    return TracedStep(_SIMULATED_SOURCE, 1, step_time, compute_time / num_gpus, is_simulated=True)


def _read_validation(spans: Sequence[tuple[str, _Event]]) -> TracedStep:
    """Return the step of spans on threads with names such as `rank 0 compute`."""
    compute: dict[int, list[Interval]] = defaultdict(list)
    collectives: dict[int, list[TracedCollective]] = defaultdict(list)
    for thread_name, span in spans:
        _, rank_text, stream = thread_name.split()
        rank = int(rank_text)
        if stream == "compute":
            compute[rank].append(event_interval(span))
        else:
            kind = classify_collective(str(span.get("name")))
            collectives[rank].append(TracedCollective(kind, event_interval(span)))
    if not compute:
        raise InvalidTraceError("has no measured step", "")
    facts = TracedStep("run of `simulate validate`", 1, 0.0, world_size=len(compute))
    traces = {}
    for rank, intervals in compute.items():
        busy = IntervalUnion([*intervals, *(call.interval for call in collectives[rank])])
        traces[rank] = RankTrace(
            facts=facts,
            start=busy.starts[0],
            end=busy.ends[-1],
            compute=IntervalUnion(intervals),
            collectives=collectives[rank],
        )
    return combine_ranks(traces)
