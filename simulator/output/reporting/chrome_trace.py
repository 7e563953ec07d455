"""Export the timeline as a Chrome trace, for Perfetto or chrome://tracing.

Each simulated rank is a process, and each stream is a thread. Layers within a pass are not drawn.
On a topology graph, a message also records its uncontended time (`alone_us`). A message that takes
longer shared its links or was issued late. An RL job has a process for its trainer and for each
simulated generator, with the phases of all simulated steps. If `plot_timeline` would show a plan's
workers, a further process has them and their messages; the ranks are then those of one worker.

Source: Trace Event Format, complete events (`X`), times in microseconds.
"""

from __future__ import annotations

import gzip
import json
from collections.abc import Mapping
from dataclasses import asdict
from pathlib import Path
from typing import Any

from rehearsal.simulator.engines.rollout_schemes import SchemeOutcome
from rehearsal.simulator.output.reporting.labels import name_rank_nodes
from rehearsal.simulator.output.reporting.rollout import list_timeline_spans
from rehearsal.simulator.output.reporting.trace_slices import (
    Slice,
    Track,
    build_slice_events,
    metadata_event,
)
from rehearsal.simulator.output.reporting.worker_trace import build_worker_events
from rehearsal.simulator.prediction.results.phased_step import PHASE_LABELS
from rehearsal.simulator.prediction.results.prediction import Prediction
from rehearsal.simulator.prediction.results.step_summary import (
    PHASED_SUMMARY_FORMAT,
    SUMMARY_FORMAT,
    SUMMARY_KEY,
    summarize_step,
)
from rehearsal.simulator.prediction.workers.record_workers import record_workers, shows_workers
from rehearsal.simulator.primitives.workload import KernelSequence
from rehearsal.simulator.process.atomic_write import atomic_write
from rehearsal.simulator.process.resource_limits import SimulationCost, check_limits
from rehearsal.units import convert_to_unit

_COST_PER_EVENT = 10e-6, 1.2e3  # minimum CPU time [s] and memory [B]


def build_trace_events(result: Prediction) -> list[dict[str, Any]]:
    """Return a Chrome trace event for each op of the simulated step, and those of its workers.

    Raises:
        TooExpensive: the step has too many ops.
    """
    if result.rollout:
        return _build_rollout_events(result.rollout.outcome)

    # Refuse a trace that would take too much time or memory, before any event is built.
    num_ops = len(result.job.workload.ops)
    cause = f"the trace would have {num_ops:,} events"
    hint = "trace a step with fewer micro-batches"
    time, memory = (num_ops * cost for cost in _COST_PER_EVENT)
    check_limits([SimulationCost(time, "batch.global", cause, hint, memory)])

    events = []
    for rank, sim_rank in enumerate(result.timeline.sim_ranks):
        first_replica = f" from data {sim_rank.data}" if sim_rank.data else ""
        name = f"stage {sim_rank.pipeline}{first_replica} (x{sim_rank.multiplicity})"
        if sim_rank.multiplicity == 1:
            name = f"pipeline {sim_rank.pipeline} data {sim_rank.data} tensor {sim_rank.tensor}"
        name += name_rank_nodes(result.job, sim_rank)
        events.append(metadata_event("process_name", rank, 0, name))

    slices = []
    for span in result.timeline.spans:
        args = {
            "body": span.op.sequence.name,
            "compute_us": convert_to_unit(span.compute, "us"),
            "communication_us": convert_to_unit(span.communication, "us"),
            **_uncontended_time_args(result, span.op.sequence),
        }
        fields = {"name": span.op.name, "cat": span.op.sequence.phase, "args": args}
        slices.append(Slice(Track(span.rank, 0, span.stream), span.start, span.end, fields))
    events += build_slice_events(slices)
    if shows_workers(result):
        process = len(result.timeline.sim_ranks)
        events += build_worker_events(record_workers(result), process, "workers")
    return events


def _build_rollout_events(outcome: SchemeOutcome) -> list[dict[str, Any]]:
    names = ["trainer", *(f"generator {index}" for index in range(outcome.num_generators))]
    events = [metadata_event("process_name", row, 0, name) for row, name in enumerate(names)]
    slices = []
    for row, phase, step, start, end in list_timeline_spans(outcome):
        fields = {"name": f"{PHASE_LABELS[phase]} {step}", "cat": phase, "args": {"step": step}}
        slices.append(Slice(Track(row, 0, "phases"), start, end, fields))
    return events + build_slice_events(slices)


def _uncontended_time_args(result: Prediction, sequence: KernelSequence) -> dict[str, float]:
    """Return `alone_us`, a message's time without link contention, as trace event args."""
    routed_workload = result.job.routed
    if routed_workload is None or sequence not in routed_workload.traffic:
        return {}
    return {"alone_us": convert_to_unit(float(result.job.timings[sequence].device_time), "us")}


def write_trace(result: Prediction, path: str | Path) -> None:
    """Write the step as a Chrome trace to `path`, gzipped if the name ends in `.gz`."""
    # A profiler sees the trainer, so the totals of an RL job are those of one update.
    step = result.rollout.update if result.rollout else result
    document: dict[str, Any] = {
        "traceEvents": build_trace_events(result),
        "displayTimeUnit": "ms",
        "otherData": result.provenance,
        # The events merge a pass's kernels, so `simulate compare` reads these totals instead.
        SUMMARY_KEY: {
            "format": SUMMARY_FORMAT,
            "device": result.cluster.device.name,
            "world_size": result.plan.world_size,
            **asdict(summarize_step(step)),
        },
    }
    if result.rollout:
        whole = {"step_time_s": result.step_time_s, "phases_s": result.rollout.step.times}
        document[SUMMARY_KEY] |= {"format": PHASED_SUMMARY_FORMAT, "phased_step": whole}
    write_trace_json(document, Path(path))


def write_trace_json(document: Mapping[str, Any], path: Path) -> None:
    """Write a trace as JSON, gzipped reproducibly if the name ends in `.gz`."""
    content = json.dumps(document).encode()
    if path.suffix == ".gz":
        content = gzip.compress(content, mtime=0)
    with atomic_write(path) as file:
        file.write_bytes(content)
