"""Run plans on this machine and compare measured with predicted step times.

The built-in plans cover every kind of parallelism on a small model. If a plan has more ranks than
there are GPUs, the ranks share GPUs. That still checks training and communication volume, but the
time is not scored.
"""

from __future__ import annotations

import math
import tomllib
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, NamedTuple

from rehearsal.calibration.backend.execution_options import ExecutionOptions
from rehearsal.calibration.backend.training.training_task import DeviceName
from rehearsal.calibration.backend.validating.validation import validate_training
from rehearsal.calibration.devices import get_device
from rehearsal.calibration.machine.benchmark_grids import transformer_config
from rehearsal.calibration.machine.kernel_sweep import log_to_stderr
from rehearsal.calibration.machine.step_comparison import format_peak_columns
from rehearsal.simulator.planning.plan import Plan
from rehearsal.units import format_quantity, parse_quantity

TomlTable = dict[str, Any]

_REPORT_DIGITS = 4
_TOY_MODEL_SIZES = (4, 64, 4, 16, 128)
_SMALL_GPU_MODEL_SIZES = (8, 1024, 16, 2048, 32_000)
# On a data-centre GPU, smaller kernels would finish before Python launches the next.
_LARGE_GPU_MODEL_SIZES = (4, 4096, 32, 8192, 32_000)
_LARGE_GPU_MEMORY = parse_quantity("40 GB", "B")
_ALL_GPUS = 0  # one rank per GPU; skipped with four GPUs or fewer
_MAX_FIXED_RANKS = 4
PARALLEL_LAYOUTS: Mapping[str, tuple[int, TomlTable]] = {
    "one rank": (1, {}),
    "data": (2, {}),
    "tensor": (2, {"tensor": 2}),
    "pipeline": (2, {"pipeline": 2}),
    "FSDP": (2, {"zero": 3}),
    "data, all GPUs": (_ALL_GPUS, {}),
    "FSDP, all GPUs": (_ALL_GPUS, {"zero": 3}),
    "sequence": (2, {"tensor": 2, "sequence": True}),
    "zero 1": (2, {"zero": 1}),
    "zero 2": (2, {"zero": 2}),
    "context, ring": (2, {"context": 2, "context_method": "ring"}),
    "context, all-gather": (2, {"context": 2, "context_method": "all-gather"}),
    "expert": (2, {"expert": 2}),
    "GRPO, colocated": (2, {"zero": 3}),
    "GRPO, separate": (2, {}),
    "context, Ulysses": (2, {"context": 2, "context_method": "ulysses"}),
    "Muon": (2, {"zero": 3}),
    "parameter servers": (2, {}),
    "DiLoCo": (2, {}),
    "data, four ranks": (4, {}),
    "data x tensor": (4, {"tensor": 2}),
    "data x pipeline": (4, {"pipeline": 2}),
    "pipeline, zb-h1": (4, {"pipeline": 4, "schedule": "zb-h1"}),
    "hybrid FSDP": (4, {"zero": 3, "shard": 2}),
}
"""The world size and `[parallelism]` table of each layout, most common first."""
_GRPO: TomlTable = {
    "training.objective": "grpo",
    "rollout.prompts": 2,
    "rollout.samples_per_prompt": 4,
    "rollout.prompt_length": 4,
    "rollout.response_length": 8,
    "rollout.max_response_length": 12,
    "rollout.tensor": 1,
}
_OVERRIDES_BY_LAYOUT: Mapping[str, TomlTable] = {
    "GRPO, colocated": _GRPO,
    "GRPO, separate": _GRPO | {"rollout.gpus": 1, "rollout.max_staleness": 1},
    "Muon": {"training.optimizer": "muon"},
    "parameter servers": {
        "synchronization.scheme": "parameter-server",
        "synchronization.sum_on": "device",
    },
    "DiLoCo": {"synchronization.scheme": "diloco", "synchronization.period": 2},
}


class ValidationOutcome(NamedTuple):
    """The result of running a plan, and its `scores.toml` row if its time was predicted."""

    result: TomlTable
    score: TomlTable | None = None


def built_in_plans(device: str, *, is_toy: bool) -> Iterator[tuple[str, Plan]]:
    """Yield a small named plan for each kind of parallelism, on a placeholder cluster."""
    hardware = get_device(device)
    model_sizes = _TOY_MODEL_SIZES
    if not is_toy and device != "cpu":
        is_large = hardware.total_memory() >= _LARGE_GPU_MEMORY
        model_sizes = _LARGE_GPU_MODEL_SIZES if is_large else _SMALL_GPU_MODEL_SIZES
    for name, (fixed_ranks, parallelism) in PARALLEL_LAYOUTS.items():
        num_ranks = fixed_ranks or hardware.device_count()
        if not fixed_ranks and num_ranks <= _MAX_FIXED_RANKS:
            continue
        model = transformer_config("gpt", *model_sizes, attention="flash")
        if "expert" in parallelism:
            model |= {"family": "llama", "feed_forward": model["hidden"], "experts": 4, "top_k": 2}
        plan_sections = {
            "model": model,
            "batch": {"global": 4 * num_ranks, "micro": 1},
            "parallelism": parallelism,
            "training": {"precision": hardware.supported_dtypes()[0], "optimizer": "adam"},
            "cluster": {"device": "h200", "gpus_per_node": num_ranks},
        }
        yield name, Plan.from_mapping(plan_sections, _OVERRIDES_BY_LAYOUT.get(name, {}))


def _count_ranks(plan: Plan) -> int:
    """Return the ranks that need a GPU: the trainer's and any separate generators."""
    return plan.world_size + ((plan.rollout.gpus or 0) if plan.rollout else 0)


def validate_plan(
    name: str, plan: Plan, device: DeviceName, profile: Path | None
) -> ValidationOutcome:
    """Run a plan with all its ranks on this machine and compare it with its prediction.

    `profile`, this machine's calibration, replaces the plan's `[cluster]`. Without it, or if ranks
    share GPUs, the step time is not compared. Nor is it on the mock GPU.
    """
    num_ranks = _count_ranks(plan)
    if profile is not None:
        cluster = {"device": str(profile.absolute()), "gpus_per_node": num_ranks}
        plan = Plan.from_mapping(_get_plan_sections(plan) | {"cluster": cluster})
    options = ExecutionOptions(device=device, log=log_to_stderr)
    comparison = validate_training(name, plan, options)
    measured = comparison.measured
    step_comparison = comparison.metrics[0]
    step_time = format_quantity(measured.step_time_s, "s", _REPORT_DIGITS)
    result = {
        "split": name,
        "ranks": num_ranks,
        "backend": measured.environment["backend"],
        **({"step": step_time} if measured.has_real_times else {}),
        "bytes": sum(row.bytes for row in measured.comm_table),
        "is_ledger_predicted": comparison.is_comm_as_predicted,
        "is_loss_finite": all(map(math.isfinite, measured.losses)),
        **format_peak_columns(comparison.memory),
    }
    if comparison.losses.is_equal is not None:
        result["is_loss_of_single_process"] = comparison.losses.is_equal
    if profile is None or not comparison.are_times_compared:
        return ValidationOutcome(result)
    if comparison.core_shortage:
        log_to_stderr(f"{name} is not scored, as {comparison.core_shortage.describe()}")
        return ValidationOutcome(result)

    # The time is comparable, so the plan also becomes a row of the score file.
    result["predicted"] = format_quantity(step_comparison.predicted, "s", _REPORT_DIGITS)
    result["error"] = round(step_comparison.error or 0.0, _REPORT_DIGITS)
    measurements = {"step_time_s": measured.step_time_s}
    if measured.memory_reserved_bytes and measured.memory_peak_bytes:
        measurements["memory_allocated_bytes"] = measured.memory_peak_bytes
        measurements["memory_reserved_bytes"] = measured.memory_reserved_bytes
    plan_sections = _get_plan_sections(comparison.predicted.plan)
    plan_sections["cluster"] = {"gpus_per_node": num_ranks}
    return ValidationOutcome(result, {"id": name, "set": plan_sections, "measured": measurements})


def _get_plan_sections(plan: Plan) -> TomlTable:
    """Return the plan's TOML sections as dicts, without its title."""
    document = tomllib.loads(plan.dump())
    return {name: section for name, section in document.items() if isinstance(section, dict)}
