"""Notes on what a prediction of a captured model leaves approximate."""

from __future__ import annotations

from rehearsal.models.captured.unmodelled import find_unmodelled_kernels
from rehearsal.models.operators import Split
from rehearsal.simulator.lowering.stage_lowering import build_shard_spec
from rehearsal.simulator.planning.captured_models import KERNEL_KEYS
from rehearsal.simulator.prediction.results.prediction import Prediction

_EAGER_KERNELS = ("eager", "huggingface", "huggingface-autocast", "fused-norm")
_MIN_SHARDED_FRACTION = 0.9


def capture_notes(result: Prediction) -> list[str]:
    """Return notes on what the prediction of a captured model only approximates."""
    if not result.job.model.is_captured:
        return []
    return [
        *_unmodelled_op_notes(result),
        *_ignored_kernel_notes(result),
        *_replicated_layer_notes(result),
    ]


def _unmodelled_op_notes(result: Prediction) -> list[str]:
    """List operators without a cost model, with their fraction of the step time."""
    job = result.job
    passes_per_rank = job.plan.num_microbatches / job.plan.parallelism.pipeline
    times = {
        name: passes_per_rank
        * sum(count * job.cost_model.kernel_time(kernel) for kernel, count in kernels)
        for name, kernels in find_unmodelled_kernels(job.model, build_shard_spec(job.plan)).items()
    }
    op_list = ", ".join(
        f"{name} ({times[name] / result.step_time_s:.2%} of the step)"
        for name in sorted(times, key=times.__getitem__, reverse=True)
    )
    note = f"operators without a cost model are priced by their bytes: {op_list}"
    return [note] if times else []


def _ignored_kernel_notes(result: Prediction) -> list[str]:
    section = result.job.plan.model
    keys = [
        f"model.{name}"
        for name in KERNEL_KEYS
        if name in section.model_fields_set and getattr(section, name)
    ]
    if not keys and section.kernels in {None, *_EAGER_KERNELS}:
        return []
    unused = ", ".join(keys) or f'the library\'s kernels = "{section.kernels}"'
    return [f"a capture is priced with the kernels that it recorded, not with {unused}"]


def _replicated_layer_notes(result: Prediction) -> list[str]:
    layers = result.job.model.layers
    operators = [op for layer in layers for op in (*layer.operators, *layer.frozen_operators)]
    sharded = sum(op.parameters for op in operators if op.split is not Split.NONE)
    sharded_fraction = sharded / sum(op.parameters for op in operators)
    if result.job.plan.parallelism.tensor == 1 or sharded_fraction >= _MIN_SHARDED_FRACTION:
        return []
    note = (
        f"tensor parallelism shards {sharded_fraction:.0%} of the parameters; the other layers"
        " match no attention, MLP or expert pattern, and are replicated"
    )
    return [note]
