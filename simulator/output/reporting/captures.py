"""Notes on what a prediction of a captured model leaves approximate."""

from __future__ import annotations

from rehearsal.models.captured.unpriced import unpriced_works
from rehearsal.models.operators import Split
from rehearsal.simulator.lowering.stage_work import make_share
from rehearsal.simulator.planning.captures import KERNEL_KEYS
from rehearsal.simulator.prediction.results.prediction import Prediction

_EAGER = ("eager", "huggingface", "huggingface-autocast", "fused-norm")
_MOSTLY_SHARDED = 0.9


def capture_notes(result: Prediction) -> list[str]:
    """Unpriced operators, ignored kernel keys, and what TP leaves replicated."""
    if not result.job.model.is_captured:
        return []
    return [*_unpriced(result), *_ignored(result), *_replicated(result)]


def _unpriced(result: Prediction) -> list[str]:
    """Operators without a cost model, each with its share of the step time."""
    job = result.job
    passes = job.plan.num_microbatches / job.plan.parallelism.pipeline
    times = {
        name: passes * sum(count * job.pricer.kernel_time(work) for work, count in works)
        for name, works in unpriced_works(job.model, make_share(job.plan)).items()
    }
    listed = ", ".join(
        f"{name} ({times[name] / result.step_time_s:.2%} of the step)"
        for name in sorted(times, key=times.__getitem__, reverse=True)
    )
    note = f"operators without a cost model are priced by their bytes: {listed}"
    return [note] if times else []


def _ignored(result: Prediction) -> list[str]:
    section = result.job.plan.model
    keys = [
        f"model.{name}"
        for name in KERNEL_KEYS
        if name in section.model_fields_set and getattr(section, name)
    ]
    if not keys and section.kernels in {None, *_EAGER}:
        return []
    unused = ", ".join(keys) or f'the library\'s kernels = "{section.kernels}"'
    return [f"a capture is priced with the kernels that it recorded, not with {unused}"]


def _replicated(result: Prediction) -> list[str]:
    layers = result.job.model.layers
    operators = [op for layer in layers for op in (*layer.operators, *layer.frozen)]
    sharded = sum(op.parameters for op in operators if op.split is not Split.NONE)
    share = sharded / sum(op.parameters for op in operators)
    if result.job.plan.parallelism.tensor == 1 or share >= _MOSTLY_SHARDED:
        return []
    note = (
        f"tensor parallelism shards {share:.0%} of the parameters; the other layers"
        " match no attention, MLP or expert pattern, and are replicated"
    )
    return [note]
