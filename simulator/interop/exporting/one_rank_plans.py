"""The variants of a plan that one GPU can run under a fake process group.

They keep every per-rank shape and the size of every group but the pipeline's. Export and
calibration both derive them from the user's plan.

To stay short, a step has few micro-batches and the model has two small depths, from which times,
memory and collectives are extrapolated linearly. GPU and host work overlap, so a *host probe*
repeats the job with one short sample per rank, whose step time is that of its launches.

Limits: experts get equal loads, and samples their full length. Asynchronous TP and DeepEP need real
peers, so the job uses plain collectives. It has the host to itself, which makes offloading faster
than on a full node.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import suppress
from fractions import Fraction
from math import ceil, gcd, lcm
from typing import Any

from rehearsal.simulator.errors import PlanError, PlanIssue
from rehearsal.simulator.planning.hardware.node_devices import has_mixed_devices, list_kept_network
from rehearsal.simulator.planning.libraries.families.torchtitan import FLEX_BLOCK_TOKENS
from rehearsal.simulator.planning.model_setup.model_builder import TEXT_ONLY
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.planning.sample_lengths import pads_to_longest
from rehearsal.simulator.planning.variants import list_fixed_sizes, list_scaled_dimensions
from rehearsal.simulator.prediction.peak_memory import find_step_peak
from rehearsal.simulator.prediction.resolve import automatic_values, resolve_plan
from rehearsal.simulator.prediction.step.partitioning import partition_plan
from rehearsal.simulator.profiles.moe_software import DEEPEP_DISPATCHERS
from rehearsal.units import Bytes

_MAX_MICROBATCHES = 8  # more would only lengthen the run and its trace
# Embeddings and loss do not grow with depth, so one depth cannot be scaled. From depths 1 and 2,
# the time of 48 layers was up to 23 % off; from 2 and 4, 7.5 %; from 2 and 8, 5.2 %.
_LOW_DEPTH = 2
_MIN_HIGH_DEPTH = 4
_MAX_HIGH_DEPTH = 8
_MAX_WINDOW_PERIOD = 16
_PROBE_TOKENS = 64  # per rank
_UNUSED_LINK = "infiniband-hdr"  # several nodes need a network, although nothing is sent
_LENGTH_KEYS = ("batch.mean_length", "batch.length_deviation", "batch.padding")
_PIPELINE_KEYS = (
    *("pipeline", "schedule", "virtual_stages", "stages", "balance", "memory_limit", "order"),
    *("overlap_sends", "scatter_sends", "overlap_passes", "recompute_early", "site_axis"),
)
_NETWORK_KEYS = (
    *("network", "node", "topology_file", "nvlink_domain", "background", "stragglers"),
    *("jitter", "pauses", "read_rate", "shared_cores", "sites", "groups", "slowdowns"),
)
_RESET_KEYS = (
    *("run", "expect", "imported", "device_step", "stage_times", "batch.balance"),
    *(f"parallelism.{name}" for name in (*_PIPELINE_KEYS, "layers", "expert_imbalance")),
    *(f"cluster.{name}" for name in _NETWORK_KEYS),
    *("synchronization.algorithm", "synchronization.ring_order"),
)


def build_stage_plan(
    plan: ResolvedPlan, *, has_full_length: bool = True, evaluates: bool = False
) -> ResolvedPlan:
    """Return the job that a one-rank measurement stands for.

    It is the plan without its pipeline: the layers of one pipeline rank, with embedding and head.

    Args:
        has_full_length: Whether samples of varying length get their full length. Random lengths
            would miss the peak memory, and the wait for the rank with the longest samples.
        evaluates: Whether it keeps its evaluation, which would distort a timed step.

    Raises:
        PlanError: The plan's workers are not synchronous.
    """
    if plan.synchronization.scheme != "all-reduce":
        problem = f"a one-rank job needs all-reduce, not {plan.synchronization.scheme}"
        raise PlanError([PlanIssue("synchronization.scheme", problem, "remove the key")])
    parallelism = plan.parallelism

    # Keep the ranks of one pipeline stage, and unset the keys of the pipeline and the network.
    world_size = plan.world_size // parallelism.pipeline
    ranks_per_node = gcd(world_size, plan.cluster.gpus_per_node)
    num_microbatches = min(plan.num_microbatches, _MAX_MICROBATCHES)
    changes = list_fixed_sizes(plan.source)
    changes |= {key: None for key in _RESET_KEYS if "." not in key or plan.source.is_written(key)}
    changes |= {
        "cluster.nodes": world_size // ranks_per_node,
        "cluster.gpus_per_node": ranks_per_node,
        "batch.global": num_microbatches * plan.batch.micro * parallelism.data,
        "batch.evaluation": plan.batch.evaluation if evaluates else None,
        "training.gradient_precision": plan.training.gradient_precision,
    }
    if plan.built_model.has_idle_encoders:  # the scripts build only the language model
        changes |= TEXT_ONLY
    if world_size > ranks_per_node:
        changes["cluster.network"] = {"link": _UNUSED_LINK}
    if has_full_length and plan.batch.mean_length:
        changes |= _fix_lengths(plan, plan.built_model.tokens_per_sample)
    if parallelism.expert > 1:  # a fake all-to-all returns as many rows as it was given
        changes["parallelism.expert_imbalance"] = 1.0
    # These need the memory of real peers.
    if parallelism.async_tensor:
        changes["parallelism.async_tensor"] = False
    if plan.moe_dispatcher in DEEPEP_DISPATCHERS:
        changes |= dict.fromkeys(("parallelism.expert_neighbours", "parallelism.expert_nodes"))
        changes["training.moe_dispatcher"] = "nccl"

    # The model shrinks to one rank's share of the layers, in whole periods of the layer pattern.
    if parallelism.pipeline > 1 and (num_layers := count_layers(plan)):
        depth = _round_up(plan, ceil(num_layers / parallelism.pipeline))
        changes["model.layers"] = min(depth, num_layers)
    return _vary(plan, changes)


def list_uniform_overrides(plan: Plan) -> dict[str, Any]:
    """Return the overrides that put a job on equal nodes of `cluster.device`, with equal shares.

    A rank measures one GPU, and `calibrate` takes only such plans. The choices that were made for
    all GPU types together stay as they are.
    """
    if not plan.cluster.has_unequal_nodes and plan.batch.balance == "even":
        return {}
    resolved = resolve_plan(plan)
    overrides: dict[str, Any] = automatic_values(resolved)
    if plan.cluster.groups:
        overrides["cluster.device"] = plan.cluster.device
    if has_mixed_devices(plan.cluster):
        overrides |= list_kept_network(plan.cluster)
    if plan.cluster.stragglers:
        overrides["cluster.stragglers"] = None
    if plan.batch.balance == "time":
        overrides["batch.balance"] = None
        samples_per_pass = resolved.batch.micro * plan.parallelism.data
        even_size = resolved.source.num_microbatches * samples_per_pass
        if even_size != plan.batch.global_:
            overrides["batch.global"] = even_size
    shape = resolved.built_model.shape
    if shape and shape != plan.replace(overrides).build_model().shape:
        overrides["model.attention"] = shape.attention
    return overrides


def _fix_lengths(plan: ResolvedPlan, seq_len: int) -> dict[str, Any]:
    """Return the changes that give all micro-batches `seq_len` tokens per sample."""
    batch = plan.batch
    is_padded = batch.padding == "max-length" or (pads_to_longest(batch) and batch.micro > 1)
    if batch.mean_length and is_padded and seq_len > 1:
        # One token of padding keeps the attention mask, which selects other kernels.
        return dict(zip(_LENGTH_KEYS, (seq_len - 1, 0, "max-length"), strict=True))
    return dict.fromkeys((*_LENGTH_KEYS, "batch.attends_across_samples"))


def count_layers(plan: ResolvedPlan) -> int:
    """Return the number of layers that `model.layers` sets; 0 if the model has no such key."""
    shape = plan.built_model.shape
    return shape.layers if shape else 0


def with_layers(plan: ResolvedPlan, num_layers: int) -> ResolvedPlan:
    """Return a plan with another number of layers."""
    return plan if num_layers == count_layers(plan) else _vary(plan, {"model.layers": num_layers})


def build_host_probe(plan: ResolvedPlan) -> ResolvedPlan | None:
    """Return a plan with the same launches but tiny kernels; None if its samples cannot shrink."""
    parallelism = plan.parallelism
    # The shortest sequence that TP can shard, and that gives each CP rank whole attention blocks.
    seq_len = _PROBE_TOKENS * parallelism.tensor
    if parallelism.context > 1:
        seq_len = lcm(seq_len, FLEX_BLOCK_TOKENS) * parallelism.context
    changes: dict[str, Any] = {
        "batch.micro": 1,
        "batch.global": plan.num_microbatches * parallelism.data,
    }
    if count_layers(plan) and seq_len < plan.built_model.tokens_per_sample:
        changes |= _fix_lengths(plan, seq_len)
        changes["model.sequence_length"] = seq_len
    elif plan.batch.micro == 1:  # neither the sequence nor the micro-batch can shrink
        return None
    with suppress(PlanError):
        return _vary(plan, changes)
    return None


def choose_depths(stage_plan: ResolvedPlan) -> tuple[int, ...]:
    """Return two depths in whole periods of the layer pattern, or the plan's own if it is small.

    Raises:
        PlanError: Not even the smallest depths fit in the GPU's memory.
    """
    capacity = stage_plan.built_cluster.device.memory
    for depths in _iter_depths(stage_plan):
        if predict_peak(with_layers(stage_plan, depths[-1])) <= capacity:
            return depths
    problem = "not even a one-rank job with the fewest layers is predicted to fit in memory"
    hint = "reduce the micro-batch size, or shard the model further"
    raise PlanError([PlanIssue("batch.micro", problem, hint)])


def predict_peak(plan: ResolvedPlan) -> Bytes:
    """Return a plan's peak memory, including the allocator's cache and the CUDA context."""
    return find_step_peak(partition_plan(plan)).breakdown.total


def describe_job(stage_plan: ResolvedPlan) -> dict[str, str]:
    """Return the settings that a measurement and its plan must share, by plan key."""
    model = stage_plan.model
    parallelism = stage_plan.parallelism
    training = stage_plan.training
    layout = ("tensor", "context", "expert", "data", "zero", "sequence", "recompute")
    settings = {
        "model": f"{stage_plan.built_model.parameters:,.0f} trained parameters",
        "model.sequence_length": stage_plan.built_model.tokens_per_sample,
        "model.attention": stage_plan.built_model.attention,
        "model.kernels": model.kernels,
        "batch.micro": stage_plan.batch.micro,
        "batch.global": f"{stage_plan.num_microbatches} micro-batches",
        **{f"parallelism.{name}": getattr(parallelism, name) for name in layout},
        "parallelism.shard": parallelism.shard if parallelism.zero else 1,
        **{
            f"training.{name}": getattr(training, name)
            for name in ("library", "precision", "optimizer", "offload")
        },
    }
    return {key: str(value) for key, value in settings.items()}


def _vary(plan: ResolvedPlan, changes: Mapping[str, Any]) -> ResolvedPlan:
    """Change a plan, but keep the choices that a smaller job would make differently."""
    layout = {
        f"parallelism.{name}": getattr(plan.parallelism, name)
        for name in ("zero", "recompute", "sequence")
    }
    kept = automatic_values(plan) | layout | list_scaled_dimensions(plan.source)
    return resolve_plan(plan.source.replace({**kept, **changes}))


def _iter_depths(plan: ResolvedPlan) -> Iterator[tuple[int, ...]]:
    """Yield the candidates, from the most accurate to the smallest."""
    num_layers = count_layers(plan)
    low = _round_up(plan, _LOW_DEPTH)
    # The larger depth is half of the model, within limits, and at least one period above `low`.
    half_depth = min(max(num_layers // 2, _MIN_HIGH_DEPTH), _MAX_HIGH_DEPTH)
    high = max(_round_up(plan, half_depth), _round_up(plan, low + 1))
    if num_layers <= high:  # such a small model needs no extrapolation
        yield (num_layers,)

    # Each further pair has a smaller upper depth, in case the previous one does not fit.
    depths = sorted({_round_up(plan, depth) for depth in range(1, min(high, num_layers) + 1)})
    depths = [depth for depth in depths if depth < num_layers]
    for index in range(len(depths) - 1, 0, -1):
        yield min(low, depths[index - 1]), depths[index]


def _round_up(plan: ResolvedPlan, depth: int) -> int:
    """Return the next depth that has any leading dense layers, and then whole periods."""
    shape = plan.built_model.shape
    if shape is None:
        return 0
    num_leading = shape.experts.dense_layers if shape.experts else 0
    # If 5/6 of the layers have a sliding window, for example, their pattern repeats every 6.
    periods = (
        Fraction(fraction).limit_denominator(_MAX_WINDOW_PERIOD).denominator
        for fraction in (shape.windowed, shape.rotary_fraction)
    )
    period = lcm(_find_period(shape.kinds), *periods)
    return num_leading + period * max(ceil((depth - num_leading) / period), 1)


def _find_period(kinds: tuple[Any, ...]) -> int:
    """Return the length of the shortest pattern that the layer types repeat."""
    shifts = (n for n in range(1, len(kinds) + 1) if kinds[n:] == kinds[: len(kinds) - n])
    return next(shifts, 1)
