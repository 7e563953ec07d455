"""What a real run measured, for people."""

from __future__ import annotations

from rehearsal.calibration.torch_engine.measurement import Measured
from rehearsal.calibration.torch_engine.plan_keys import change_lines
from rehearsal.topologies.units import format_memory, format_quantity


def environment_lines(measured: Measured) -> list[str]:
    """A line that names device, backend and versions; none if nothing computed."""
    named = ", ".join(
        value if key == "device" else f"{key} {value}"
        for key, value in measured.environment.items()
    )
    return [f"{'measured on':<24}{named}"] if named else []


def report(measured: Measured) -> str:
    """A report of a few lines."""
    low, high = (format_quantity(end, "s") for end in measured.interval_s)
    step = format_quantity(measured.step_time_s, "s")
    period = measured.period
    timed = f"{len(measured.times) * period} steps"
    steps = f"{timed} after {measured.warm_up} warm-up steps"
    lines = [
        f"{'step time':<24}{step}  ({low} … {high}, {steps})",
        f"{'samples/s':<24}{measured.samples_per_s:.4g}",
        f"{'ranks':<24}{measured.world_size}",
        *environment_lines(measured),
    ]
    lines += [
        f"  rank {death.rank} {death.how}; the other ranks continued" for death in measured.deaths
    ]
    if measured.parts:
        for name, value in measured.parts._asdict().items():
            word = name.removesuffix("_s").replace("_", " ")
            lines.append(f"  {word:<22}{format_quantity(value, 's')}")
    if measured.memory_peak_bytes is not None:
        peak = format_memory(measured.memory_peak_bytes)
        if measured.memory_reserved_bytes is None:
            lines.append(f"{'peak tensor memory':<24}{peak}")
        else:
            reserved = format_memory(measured.memory_reserved_bytes)
            lines.append(f"{'peak allocated memory':<24}{peak} ({reserved} reserved)")
    if measured.losses:
        first, last = measured.losses[0], measured.losses[-1]
        lines.append(f"{'loss':<24}{first:.4g} → {last:.4g}")
    lines += change_lines(measured.changes, "the run")
    lines.append(f"communication per {f'{period} steps' if period > 1 else 'step'}")
    lines += [
        f"  {row.op:<20}{row.axis:<14}{row.count:>6}{format_quantity(row.bytes, 'B'):>12}"
        for row in measured.ledger
    ]
    return "\n".join(lines)
