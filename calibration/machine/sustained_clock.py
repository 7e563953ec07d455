"""Measure how far a GPU's power limit slows its kernels within a training step.

A kernel that is timed alone starts on an idle GPU, at the full clock. The default of `site.clock`
describes published clusters, and a single card can be a sixth faster.

Limits: a few seconds reach the power limit, but not the temperature of a long run.
"""

from __future__ import annotations

from pathlib import Path
from tempfile import TemporaryDirectory

from scipy.optimize import minimize_scalar

from rehearsal.calibration.machine.benchmark_grids import transformer_config
from rehearsal.calibration.machine.single_device_plans import build_single_device_plan
from rehearsal.calibration.machine.step_benchmark import measure_step, resolve_as_run
from rehearsal.simulator.prediction.intervals.sensitivity import step_time_at
from rehearsal.units import Ratio

_BOUNDS = (0.8, 1.5)
_TOLERANCE: Ratio = 1e-3
_NUM_STEPS = 60  # about three seconds on an H100
_BATCH_SIZE = 2
# Two blocks of a model of 8B parameters, whose GEMMs take most of the step.
_PROBE_MODEL = transformer_config("llama", 2, 4096, 32, 4096, 8192, kv_heads=8, feed_forward=14336)


def measure_clock_slowdown(profile_text: str, device: str, dtype_name: str) -> Ratio:
    """Return the `site.clock` with which a profile predicts a step of large GEMMs."""
    with TemporaryDirectory(prefix="rehearsal-") as folder:
        path = Path(folder, "machine.toml")
        path.write_text(profile_text, encoding="utf-8")
        dtypes = {"precision": dtype_name, "gradient_precision": dtype_name}
        written = build_single_device_plan(
            _PROBE_MODEL, _BATCH_SIZE, path, optimizer="sgd", **dtypes
        )
        plan = resolve_as_run(written, device)
        measured = measure_step(plan, device, num_steps=_NUM_STEPS).time

        def compute_error(slowdown: Ratio) -> Ratio:
            return abs(step_time_at(plan, {"site.clock": slowdown}) / measured - 1)

        solution = minimize_scalar(compute_error, bounds=_BOUNDS, options={"xatol": _TOLERANCE})
    return float(solution.x)
