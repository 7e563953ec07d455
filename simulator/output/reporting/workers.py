"""The report's section on the workers of local SGD and asynchronous schemes."""

from __future__ import annotations

from typing import TYPE_CHECKING

from rehearsal.simulator.output.reporting.labels import cluster_noun, pluralize
from rehearsal.simulator.output.reporting.table_formatting import format_seconds
from rehearsal.simulator.prediction.workers.gossip_graphs import spectral_gap
from rehearsal.units import format_quantity

if TYPE_CHECKING:
    from rehearsal.simulator.prediction.workers.record import WorkersRecord

_NUM_LISTED_LINKS = 3
_SPEED_TOLERANCE = 0.01  # smaller differences between workers are not reported


def _describe_workers(record: WorkersRecord) -> str:
    workers = record.workers
    sync = record.plan.synchronization
    devices_text = pluralize(workers.devices_per_worker, cluster_noun(record.plan.cluster))
    noun = "threads" if sync.spec.shares_memory else f"workers of {devices_text} each"
    if workers.num_workers == 1 and not sync.spec.shares_memory:
        noun = f"worker of {devices_text}"
    return f"{workers.num_workers} {noun}, scheme {sync.scheme}"


def summarize_workers(record: WorkersRecord) -> str:
    """Format the workers in one line, with what makes their steps unlike synchronous ones."""
    sync = record.plan.synchronization
    phrases = [_describe_workers(record)]
    if sync.is_function:
        phrases += [f"{name} {value}" for name, value in sync.function_arguments]
        phrases.append(f"timed from its first {record.rounds_examined:,} rounds")
    elif "period" in sync.spec.keys:
        phrases.append(f"period {sync.period}")
    if record.all_staleness.max:
        phrases.append(f"mean staleness {record.all_staleness.mean:.1f} updates")
    return ", ".join(phrases)


def format_workers(record: WorkersRecord) -> str:
    """Format the number of workers, their speed and their gradient staleness."""
    workers = record.workers
    sync = record.plan.synchronization
    is_threaded = sync.spec.shares_memory
    steps_per_second = sorted(rate.steps_per_s for rate in record.worker_rates if rate.steps_per_s)
    single_worker_rate = 1 / record.step_time_s
    lines = [
        f"  {_describe_workers(record)}",
        f"    local step time          {format_quantity(record.step_time_s, 's')}",
        f"    speedup over one worker  {record.steps_per_s / single_worker_rate:.1f}x",
        f"    time in local steps      {record.compute_fraction:.1%}",
    ]
    if steps_per_second[0] < (1 - _SPEED_TOLERANCE) * steps_per_second[-1]:
        slowest_time = format_seconds(1 / steps_per_second[0])
        fastest_time = format_seconds(1 / steps_per_second[-1])
        lines.append(f"    step time with sync      {fastest_time} … {slowest_time}")
    if num_idle := workers.num_workers - len(steps_per_second):
        lines.append(f"    idle workers             {num_idle}")
    worker_plan = record.resolved_memory_plan
    # Threads send nothing, and `payload` states another dtype for the messages.
    uses_param_dtype = sync.spec.has_independent_workers and not (is_threaded or sync.payload)
    if uses_param_dtype and worker_plan.param_dtype_bytes != record.resolved.grad_dtype_bytes:
        # The bytes then differ from an all-reduce's for a reason other than the scheme.
        lines.append(
            f"    data types               parameters {worker_plan.param_precision},"
            f" gradients {record.plan.training.gradient_precision}"
        )
    if record.neighbors:
        lines.append(f"    spectral gap             {spectral_gap(record.neighbors):.3g}")
    if record.lost_fraction:
        lines.append(f"    discarded steps          {record.lost_fraction:.1%}")
    staleness = record.all_staleness
    if staleness.max:
        lines.append(
            f"    staleness in updates     mean {staleness.mean:.1f},"
            f" p99 {staleness.p99:.0f}, max {staleness.max:.0f}"
        )
    if record.link_usage is not None:
        from rehearsal.simulator.output.reporting.network import iter_cable_name_lines  # noqa: PLC0415 - NumPy

        for name, rate, utilization in record.link_usage.busiest(_NUM_LISTED_LINKS):
            rate_text = format_quantity(rate, "B/s")
            lines.append(f"    {name:<25}{rate_text:>10}, {utilization:.1%} utilization")
        lines += [f"  {line}" for line in iter_cable_name_lines(record.plan.cluster)]
    return "\n".join(lines)
