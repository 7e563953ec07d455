"""The output heads of post-training: log-probabilities, entropy, KL divergence and values.

DPO and RL need the log-probability of each sampled token, and distillation the whole distribution.
How many copies of the logits that takes depends on the trainer:

* With unfused kernels, DPO is TRL's until 1.14. It copies the shifted logits, keeps both tensors
  while the reference model runs, and logs their entropy and mean. Distillation is the forward KL
  divergence of TRL's `GKDTrainer`. RL is verl's FSDP actor, which divides by the temperature in
  place, calls FlashAttention's cross-entropy and compiles the entropy.
* With a training library's kernels, log-probabilities are Megatron-LM's vocabulary-parallel
  cross-entropy, and the entropy is verl's `vocab_parallel_entropy`.
* A tiled head, as in TRL since 1.15, never holds the logits. Its backward pass recomputes them, and
  accumulates the gradients of the weight and the hidden states in fp32.

Limits: every position is scored, although a tiled head skips the prompt. The loss on per-token
values is free. A tiled divergence does not recompute the teacher's logits.

Source: TRL 0.29.1 (`DPOTrainer._compute_loss`), 0.19.1 (`generalized_jsd_loss`) and 1.20.0
(`kernels/chunked_logprob.py`); verl 0.5.0 (`workers/actor/dp_actor.py`,
`utils/megatron/tensor_parallel.py`).
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Literal, NamedTuple

from rehearsal.models.elementwise.elementwise_costs import LOSS, ZERO_COST, ElementwiseCost
from rehearsal.models.elementwise.elementwise_functions import Loss
from rehearsal.models.elementwise.memory_passes import build_passes
from rehearsal.models.model import Layer, Model
from rehearsal.models.operators import Elementwise, Linear, Operator, Split
from rehearsal.models.transformer_layers.transformer_shape import UNFUSED_BACKENDS, TransformerShape

TILE_TOKENS = 4096
"""The rows of the logits that a tiled head holds at once."""
TILE_VOCABULARY = 32768
"""The columns of such a tile."""
_FP32_BYTES = 4.0

EntropyBonus = Literal["none", "compiled", "eager"]
"""The kernels of an entropy term in an RL loss."""


class HeadSpec(NamedTuple):
    """What a model's output head computes.

    Fields:
        use: `loss` has a backward pass. `score` is the pass of a frozen model, `entropy` the same
            with the entropy of each token, and `value` a critic's head.
        dtype_bytes: The size of a logit as the GEMM writes it.
        logit_bytes: Its size in the trainer's loss; accelerate casts a model's outputs to fp32.
    """

    objective: str
    use: Literal["loss", "score", "entropy", "value"]
    dtype_bytes: float
    logit_bytes: float
    entropy_bonus: EntropyBonus = "none"


@dataclass(frozen=True, slots=True)
class ObjectiveLoss(Elementwise):
    """The kernels between the logits and a post-training loss. Bytes are per sequence.

    Fields:
        held_bytes: Not saved for backward, but referenced until the loss is complete.
        peak_bytes: The forward pass's peak on top of the saved and held bytes.
        is_tiled: Whether the logits exist one tile at a time, and are recomputed in backward.
        sums_sequences: Whether the loss needs the sum over all tokens of each sequence.
    """

    held_bytes: float = 0.0
    peak_bytes: float = 0.0
    is_tiled: bool = False
    sums_sequences: bool = False


class _LogitCost(NamedTuple):
    """The traffic and the memory per logit; `ObjectiveLoss` and `Loss` describe the fields."""

    traffic: ElementwiseCost
    held_bytes: float = 0.0
    peak_bytes: float = 0.0
    is_in_place: bool = False


def with_objective_head(model: Model, spec: HeadSpec) -> Model:
    """Return a decoder-only transformer with the head of `spec` in place of its cross-entropy.

    A classifier, which DPO's pairs train as a reward model, keeps its head.
    """
    assert model.shape is not None
    if model.shape.is_classifier:
        return model
    *backbone, head = model.layers
    if spec.use == "value":
        return replace(model, layers=(*backbone, _build_value_head(head, model.shape)))
    if precision := model.shape.loss_precision:
        spec = spec._replace(logit_bytes=_FP32_BYTES if precision == "fp32" else spec.dtype_bytes)
    operators = [op for op in head.operators if not _is_loss(op)]
    operators.append(_build_loss(model.shape, spec))
    return replace(model, layers=(*backbone, replace(head, operators=tuple(operators))))


def without_adapters(model: Model) -> Model:
    """Return a LoRA model with its adapters disabled, which is the frozen base model."""
    return model.map_layers(
        lambda layer: replace(
            layer, operators=tuple(op for op in layer.operators if " adapter" not in op.name)
        )
    )


def find_tiled_logits(layer: Layer) -> Linear | None:
    """Return the GEMM that a tiled head repeats in its backward pass; None for other layers."""
    loss = layer.operators[-1] if layer.operators else None
    return find_logits(layer) if isinstance(loss, ObjectiveLoss) and loss.is_tiled else None


def find_logits(head: Layer) -> Linear:
    """Return the GEMM of a head that computes the logits."""
    return next(op for op in head.operators if isinstance(op, Linear) and op.name == "logits")


def _is_loss(operator: Operator) -> bool:
    return isinstance(operator, Elementwise) and operator.kind == "loss"


def _build_value_head(head: Layer, shape: TransformerShape) -> Layer:
    def drop_logits(operators: tuple[Operator, ...]) -> tuple[Operator, ...]:
        return tuple(op for op in operators if "logits" not in op.name and not _is_loss(op))

    value = Linear("value", shape.sequence_length, shape.hidden, 1, bias=False)
    return replace(
        head,
        operators=(*drop_logits(head.operators), value),
        frozen_operators=drop_logits(head.frozen_operators),
        tied_to=None,
    )


def _build_loss(shape: TransformerShape, spec: HeadSpec) -> ObjectiveLoss:
    is_unfused = shape.kernels in UNFUSED_BACKENDS
    is_tiled = shape.loss_chunks > 1 or (is_unfused and bool(shape.fused_loss))
    if is_tiled:
        logit_cost = _tiled_cost(spec, shape.hidden)
    elif spec.objective == "distillation":
        logit_cost = _divergence_cost(spec)
    elif not is_unfused:
        logit_cost = _library_cost(spec, shape)
    else:
        logit_cost = _preference_cost(spec) if spec.objective == "dpo" else _actor_cost(spec)
    cost = logit_cost.traffic
    elements = float(shape.sequence_length * shape.vocabulary)
    return ObjectiveLoss(
        "divergence" if spec.objective == "distillation" else "log-probabilities",
        forward_bytes=elements * cost.forward_bytes,
        backward_bytes=elements * cost.backward_bytes,
        activation_bytes=elements * cost.saved_bytes,
        temporary_bytes=elements * cost.temporary_bytes,
        split=Split.INNER,
        launches=cost.launches,
        scales_with_dtype=False,
        kind="loss",
        function=Loss("cross entropy", is_in_place=logit_cost.is_in_place),
        passes=cost.passes(elements),
        held_bytes=elements * logit_cost.held_bytes,
        peak_bytes=elements * logit_cost.peak_bytes,
        is_tiled=is_tiled,
        sums_sequences=spec.objective == "dpo" and spec.use == "loss",
    )


def _upcast_cost(spec: HeadSpec) -> ElementwiseCost:
    if spec.logit_bytes == spec.dtype_bytes:
        return ZERO_COST
    size = spec.dtype_bytes + spec.logit_bytes
    return ElementwiseCost(size, size, 0.0, (1, 1), forward_passes=build_passes("strided", size))


def _preference_cost(spec: HeadSpec) -> _LogitCost:
    """Return the cost of TRL's DPO, counted in reads and writes of the logits.

    The shift takes 2, and `logsumexp` 6, or a 16-bit `log_softmax` 2. The policy also logs the
    entropy (8), the mean logits (3) and the accuracy (0.5). The mean copies half of the logits
    while those of both models are live.
    """
    size = spec.logit_bytes
    is_fp32 = size == _FP32_BYTES
    forward = 8 if is_fp32 else 4
    if spec.use != "loss":
        cost = ElementwiseCost(forward * size, 0.0, 0.0, (16, 0))
        return _LogitCost(_upcast_cost(spec).followed_by(cost), peak_bytes=2.5 * size)
    backward, num_temporaries = (17, 3) if is_fp32 else (11, 1)
    cost = ElementwiseCost(
        (forward + 11.5) * size, backward * size, size, (60, 30), num_temporaries * size
    )
    # `logsumexp` saves the shifted logits, whereas `log_softmax` saves its own output.
    held_bytes = size if is_fp32 else 2 * size
    return _LogitCost(_upcast_cost(spec).followed_by(cost), held_bytes, 0.5 * size)


def _divergence_cost(spec: HeadSpec) -> _LogitCost:
    """Return the cost of a KL divergence, counted in reads and writes of the logits.

    Both models' logits are divided by the temperature (4) and normalized (4). `kl_div` takes 8, and
    the masked sum 3. At the peak, nine tensors are live, of which backward needs two.
    """
    size = spec.logit_bytes
    if spec.use != "loss":
        return _LogitCost(_upcast_cost(spec), peak_bytes=size + spec.dtype_bytes)
    cost = ElementwiseCost(19 * size, 16 * size, 2 * size, (12, 10), 2 * size)
    return _LogitCost(_upcast_cost(spec).followed_by(cost), size, 6 * size)


def _actor_cost(spec: HeadSpec) -> _LogitCost:
    """Return the cost of verl's FSDP actor, whose logits stay in the compute dtype."""
    size = spec.dtype_bytes
    temperature = ElementwiseCost(2 * size, 2 * size, 0.0, (1, 1), size)
    cost = temperature.followed_by(_fused_cost(size, 2 * size)._replace(saved_bytes=size))
    if spec.use == "entropy":  # one read each for the maximum, the sum and the weighted sum
        cost = cost.followed_by(_fused_cost(3 * size, 0.0))
    if spec.use == "loss" and spec.entropy_bonus != "none":
        return _LogitCost(_with_entropy_bonus(cost, spec))
    return _LogitCost(cost, peak_bytes=0.0 if spec.use == "loss" else size, is_in_place=True)


def _with_entropy_bonus(cost: ElementwiseCost, spec: HeadSpec) -> ElementwiseCost:
    """Add a differentiable entropy, whose gradient is summed with the cross-entropy's.

    Eager PyTorch also saves the softmax, and has five temporaries in backward (recorded on a CPU).
    """
    size = spec.dtype_bytes
    if spec.entropy_bonus == "compiled":
        return cost.followed_by(_fused_cost(3 * size, 5 * size))._replace(temporary_bytes=2 * size)
    entropy = ElementwiseCost(12 * size, 22 * size, size, (7, 9))
    return cost.followed_by(entropy)._replace(temporary_bytes=5 * size)


def _library_cost(spec: HeadSpec, shape: TransformerShape) -> _LogitCost:
    """Return the cost of a library's cross-entropy, which RL trainers do not fuse by default."""
    is_megatron = shape.kernels in {"library", "engine"} and not shape.fused_loss
    kernels = "library" if is_megatron else shape.loss_kernels
    cost = LOSS[kernels]
    peak_bytes = spec.dtype_bytes + (_FP32_BYTES if is_megatron else 0.0)
    if spec.use == "loss":
        peak_bytes = max(peak_bytes - cost.saved_bytes, 0.0)
        return _LogitCost(cost, peak_bytes=peak_bytes, is_in_place=kernels == "engine")
    if spec.use == "entropy" and is_megatron:
        # Maximum (4), subtract (8), exp (8), sum (4), divide (8) and a fused product and sum (8).
        passes = build_passes("strided", 8, 8) + build_passes("reduction", 4, 4)
        entropy = ElementwiseCost(40.0, 0.0, 0.0, (12, 0), forward_passes=passes)
        return _LogitCost(cost.followed_by(entropy), peak_bytes=2 * _FP32_BYTES)
    if spec.use == "entropy":
        cost = cost.followed_by(_fused_cost(3 * spec.dtype_bytes, 0.0))
    return _LogitCost(cost, peak_bytes=peak_bytes)


def _tiled_cost(spec: HeadSpec, hidden: int) -> _LogitCost:
    """Return the cost of kernels that read a tile, and overwrite it with its gradient."""
    num_reads = 2 if spec.objective == "distillation" and spec.use == "loss" else 1
    size = spec.dtype_bytes
    # Each tile's GEMMs read and write their fp32 accumulators.
    accumulated = 2 * _FP32_BYTES * hidden * (1 / TILE_TOKENS + 1 / TILE_VOCABULARY)
    cost = _fused_cost(num_reads * size, (num_reads + 1) * size)
    return _LogitCost(cost._replace(backward_bytes=cost.backward_bytes + accumulated))


def _fused_cost(forward_bytes: float, backward_bytes: float) -> ElementwiseCost:
    return ElementwiseCost(
        forward_bytes,
        backward_bytes,
        0.0,
        (1, 1 if backward_bytes else 0),
        forward_passes=build_passes("fused-loss", forward_bytes),
        backward_passes=build_passes("fused-loss", backward_bytes) if backward_bytes else (),
    )
