"""How much of the devices' peak does a step use: FLOP needed, and FLOP executed.

Both over the peak of the plan's number format, on all devices. Where products run in
formats with several peaks (fp8), neither says how well any of them was used.
"""

from __future__ import annotations

from collections import Counter
from functools import lru_cache
from itertools import groupby

from rehearsal.models.flash_attention import FlashAttention
from rehearsal.models.model import Layer, Model
from rehearsal.models.softmax import MaskedSoftmax
from rehearsal.models.work import Share
from rehearsal.simulator.lowering.layers.checkpoint_policy import (
    repeated_modules,
    repeated_operators,
)
from rehearsal.simulator.lowering.layers.early_stop import read_again, stops
from rehearsal.simulator.planning.layer_settings import layer_settings
from rehearsal.simulator.planning.narrow_formats import peak_rate
from rehearsal.simulator.planning.sample_lengths import useful_fill
from rehearsal.simulator.planning.tables.value_types import BY_OPERATORS
from rehearsal.simulator.prediction.step.job import ScheduledPlan
from rehearsal.topologies.units import Flop, Ratio, Seconds


def model_flop_utilization(job: ScheduledPlan, step_time: Seconds) -> Ratio:
    """MFU: model FLOP (no recomputation) per second over all devices' peak.

    MFU = B (forward + backward FLOP of a sample) / (T · N · peak)

    Source: Chowdhery et al., PaLM, arXiv:2204.02311, appendix B.
    """
    return float(model_flop(job) / (step_time * peak_flop_rate(job)))


def hardware_flop_utilization(job: ScheduledPlan, step_time: Seconds) -> Ratio:
    """HFU: executed FLOP per second over all devices' peak.

    HFU = (model FLOP + recomputed forward FLOP) / (T · N · peak)

    Convolutions count as products, whatever algorithm computes them.

    Source: Korthikanti et al., arXiv:2205.05198 (from memory).
    """
    return float(hardware_flop(job) / (step_time * peak_flop_rate(job)))


def peak_flop_rate(job: ScheduledPlan) -> float:
    """Peak of all devices in the plan's number format [FLOP/s]."""
    plan = job.plan
    return plan.world_size * peak_rate(job.cluster.device, plan.training.precision)


def model_flop(job: ScheduledPlan) -> Flop:
    """FLOP that a step needs; padding needs none."""
    if job.plan.batch.mean_length is None:
        return job.plan.batch.global_ * _sample_flop(job.model)
    tokens, attended = useful_fill(job.plan)
    share = Share(samples=tokens, attended=attended)
    return job.plan.batch.global_ * sum(
        count * work.flop
        for layer, count in Counter(job.model.layers).items()
        for op in layer.operators
        for run in (op.forward, op.backward_input, op.backward_weight)
        for work in run(share)
    )


@lru_cache(maxsize=64)
def _sample_flop(model: Model) -> Flop:
    """FLOP of both passes of a sample."""
    return model.forward_flop() + model.backward_flop()


@lru_cache(maxsize=64)
def unmasked_share(model: Model) -> Ratio:
    """Share of the model FLOPs that remains if causal attention counts half."""
    counts = Counter(model.layers)
    masked = sum(count * _masked_flop(layer) for layer, count in counts.items())
    return 1 - masked / _sample_flop(model) if masked else 1.0


def _masked_flop(layer: Layer) -> Flop:
    """FLOPs of one sample above the diagonal of a layer's causal attention."""
    share, flop = Share(samples=1), 0.0
    # A decoder layer can hold causal self-attention and unmasked cross-attention.
    for is_core, group in groupby(layer.operators, lambda op: op.is_core_attention):
        ops = list(group)
        if is_core and any(
            isinstance(op, FlashAttention | MaskedSoftmax) and op.is_causal for op in ops
        ):
            works = (w for op in ops for w in (*op.forward(share), *op.backward_input(share)))
            flop += sum(work.flop for work in works) / 2
    return flop


def hardware_flop(job: ScheduledPlan) -> Flop:
    """FLOP of a step, recomputed forward passes included.

    For GPT with full recomputation this is 96 B s l h² (1 + s / 6h + V / 16lh).

    Source: Narayanan et al., arXiv:2104.04473, appendix.
    """
    mesh = job.plan.parallelism
    is_stopped = stops(job.plan)
    counts = Counter(job.model.layers)  # equal layers are one object
    dropped = {layer: layer_settings(mesh, layer).recompute for layer in counts}
    repeated = sum(
        count * _repeated_flop(layer, dropped[layer], is_stopped=is_stopped)
        for layer, count in counts.items()
    )
    if job.plan.batch.mean_length is not None:
        repeated *= model_flop(job) / (job.plan.batch.global_ * _sample_flop(job.model))
    return model_flop(job) + job.plan.batch.global_ * repeated


def _repeated_flop(layer: Layer, recompute: str, *, is_stopped: bool) -> Flop:
    """FLOP that a layer's backward pass repeats, a sample."""
    if layer.role != "block" or recompute == "none":
        return 0.0
    share = Share(samples=1)
    if recompute in BY_OPERATORS:
        repeated = [op for op, _ in repeated_operators(layer, share, recompute)]
    elif recompute == "selective":
        repeated = [op for op, _ in repeated_modules(layer, share, stops=is_stopped)]
    else:
        repeated = [*(read_again(layer.operators) if is_stopped else layer.operators)]
    return sum(work.flop for op in repeated for work in op.forward(share))
