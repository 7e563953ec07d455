"""What the report says of workers that do not wait for each other."""

from __future__ import annotations

from typing import TYPE_CHECKING

from rehearsal.topologies.units import format_quantity

if TYPE_CHECKING:
    from rehearsal.simulator.prediction.runs.record import RunRecord


def run_text(run: RunRecord) -> str:
    """Workers, their speed, and how stale their gradients are."""
    workers, scheme = run.workers, run.plan.synchronization.scheme
    whose = f"workers of {workers.devices} device{'s' * (workers.devices > 1)}"
    if run.plan.synchronization.spec.shares_memory:
        whose = "threads"
    speeds = sorted(pace.steps for pace in run.paces if pace.steps)
    alone = 1 / run.step_time_s
    lines = [
        f"  {workers.count} {whose} under {scheme}",
        f"    a worker's own step      {format_quantity(run.step_time_s, 's')}",
        f"    speed over one alone     {run.steps_per_s / alone:.1f}",
        f"    workers compute          {run.computing:.1%} of their time",
    ]
    if speeds[0] < (1 - _ALIKE) * speeds[-1]:
        slow, fast = (
            format_quantity(1 / rate, "s") for rate in (speeds[0], speeds[-1])
        )
        lines.append(f"    a step with exchanges    {fast} … {slow}")
    if idle := workers.count - len(speeds):
        lines.append(f"    workers without work     {idle}")
    if run.lost:
        lines.append(f"    steps nobody used        {run.lost:.1%}")
    stale = run.all_staleness
    if stale.max:
        lines.append(
            f"    updates come late by     {stale.mean:.1f} others on average,"
            f" {stale.p99:.0f} in 1 % of cases, {stale.max:.0f} at most"
        )
    if run.links is not None:
        for name, rate, share in run.links.busiest(_SHOWN):
            carried = format_quantity(rate, "B/s")
            lines.append(f"    {name:<25}{carried:>10}, {share:.1%} of its bandwidth")
    return "\n".join(lines)


_SHOWN = 3  # links
_ALIKE = 0.01  # difference between workers that needs no words
