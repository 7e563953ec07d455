"""The report's section on the workers of local SGD and asynchronous schemes."""

from __future__ import annotations

from typing import TYPE_CHECKING

from rehearsal.simulator.output.reporting.terms import cluster_noun, counted
from rehearsal.topologies.units import format_quantity

if TYPE_CHECKING:
    from rehearsal.simulator.prediction.runs.record import RunRecord


def run_text(run: RunRecord) -> str:
    """Workers, their speed, and how stale their gradients are."""
    workers, scheme = run.workers, run.plan.synchronization.scheme
    whose = f"workers of {counted(workers.devices, cluster_noun(run.plan.cluster))} each"
    if run.plan.synchronization.spec.shares_memory:
        whose = "threads"
    speeds = sorted(pace.steps for pace in run.paces if pace.steps)
    alone = 1 / run.step_time_s
    lines = [
        f"  {workers.count} {whose}, scheme {scheme}",
        f"    local step time          {format_quantity(run.step_time_s, 's')}",
        f"    speedup over one worker  {run.steps_per_s / alone:.1f}x",
        f"    time in local steps      {run.computing:.1%}",
    ]
    if speeds[0] < (1 - _ALIKE) * speeds[-1]:
        slow, fast = (format_quantity(1 / rate, "s") for rate in (speeds[0], speeds[-1]))
        lines.append(f"    step time with sync      {fast} … {slow}")
    if idle := workers.count - len(speeds):
        lines.append(f"    idle workers             {idle}")
    if run.lost:
        lines.append(f"    discarded steps          {run.lost:.1%}")
    stale = run.all_staleness
    if stale.max:
        lines.append(
            f"    staleness in updates     mean {stale.mean:.1f},"
            f" p99 {stale.p99:.0f}, max {stale.max:.0f}"
        )
    if run.links is not None:
        for name, rate, share in run.links.busiest(_SHOWN):
            carried = format_quantity(rate, "B/s")
            lines.append(f"    {name:<25}{carried:>10}, {share:.1%} utilization")
    return "\n".join(lines)


_SHOWN = 3  # links
_ALIKE = 0.01  # difference between workers that needs no words
