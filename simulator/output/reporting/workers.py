"""The report's section on the workers of local SGD and asynchronous schemes."""

from __future__ import annotations

from typing import TYPE_CHECKING

from rehearsal.simulator.output.reporting.labels import cluster_noun, pluralize
from rehearsal.simulator.output.reporting.table_formatting import format_seconds
from rehearsal.topologies.units import format_quantity

if TYPE_CHECKING:
    from rehearsal.simulator.prediction.runs.record import RunRecord

_NUM_LISTED_LINKS = 3
_SPEED_TOLERANCE = 0.01  # smaller differences between workers are not reported


def format_workers(run: RunRecord) -> str:
    """Format the number of workers, their speed and their gradient staleness."""
    workers, scheme = run.workers, run.plan.synchronization.scheme
    devices_text = pluralize(workers.devices_per_worker, cluster_noun(run.plan.cluster))
    is_threaded = run.plan.synchronization.spec.shares_memory
    worker_description = "threads" if is_threaded else f"workers of {devices_text} each"
    steps_per_second = sorted(rate.steps_per_s for rate in run.worker_rates if rate.steps_per_s)
    single_worker_rate = 1 / run.step_time_s
    lines = [
        f"  {workers.num_workers} {worker_description}, scheme {scheme}",
        f"    local step time          {format_quantity(run.step_time_s, 's')}",
        f"    speedup over one worker  {run.steps_per_s / single_worker_rate:.1f}x",
        f"    time in local steps      {run.compute_fraction:.1%}",
    ]
    if steps_per_second[0] < (1 - _SPEED_TOLERANCE) * steps_per_second[-1]:
        slowest_time = format_seconds(1 / steps_per_second[0])
        fastest_time = format_seconds(1 / steps_per_second[-1])
        lines.append(f"    step time with sync      {fastest_time} … {slowest_time}")
    if num_idle := workers.num_workers - len(steps_per_second):
        lines.append(f"    idle workers             {num_idle}")
    if run.lost_fraction:
        lines.append(f"    discarded steps          {run.lost_fraction:.1%}")
    staleness = run.all_staleness
    if staleness.max:
        lines.append(
            f"    staleness in updates     mean {staleness.mean:.1f},"
            f" p99 {staleness.p99:.0f}, max {staleness.max:.0f}"
        )
    if run.link_usage is not None:
        for name, rate, utilization in run.link_usage.busiest(_NUM_LISTED_LINKS):
            rate_text = format_quantity(rate, "B/s")
            lines.append(f"    {name:<25}{rate_text:>10}, {utilization:.1%} utilization")
    return "\n".join(lines)
