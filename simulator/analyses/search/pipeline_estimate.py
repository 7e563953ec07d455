"""Closed-form time and activation memory of a pipeline with unequal stages.

Rank r runs m micro-batches of a_r seconds each. Its fill_time_r is spent waiting for earlier ranks
to start the first one and finish the last:

    time = max over r of (m · a_r + fill_time_r)

This is exact for equal stages and free transfers, and tends to be low otherwise.

Source: Narayanan et al., arXiv:2104.04473, section 2.2 (1F1B, interleaving); Qi et al.,
arXiv:2401.10241, table 2 (zero bubble); DeepSeek-AI, arXiv:2412.19437, table 2.
"""

from __future__ import annotations

from typing import Any, NamedTuple

import numpy as np

from rehearsal.simulator.analyses.search.layer_costs import CostColumn, CostTable, LayerCosts
from rehearsal.simulator.analyses.search.parallel_layout import Layout
from rehearsal.simulator.formulas.scalar_or_array import maximum, minimum
from rehearsal.simulator.primitives.schedules.registry import SCHEDULES
from rehearsal.units import Bytes, Count, Ratio, Seconds

Times = Any
"""The time of the mean rank as a float, or of each rank as an array [s]."""

_PAIRED_OVERLAP_FRACTION: Ratio = 0.45
"""Fraction of the communication of two paired passes that compute hides, at best.

The passes take turns in a fixed order, whatever the length of each turn.
"""
_UNEVEN_CHUNK_STALL: Ratio = 0.15  # fraction of the longest chunk's excess time


class PipelineConditions(NamedTuple):
    """The micro-batch count, send time and slowdowns that a pipeline estimate assumes.

    Fields:
        straggler_factor: Kernel time on the slowest GPU relative to the mean.
        send_time: Time of one transfer between stages.
        nic_time: Time that one micro-batch's transfers occupy the NICs of the busiest node.
        overlap_slowdown: Compute time lost per second of overlapped transfers.
        has_paired_passes: Whether a forward and a backward pass hide each other's communication.
        flight_time: The part of `send_time` in which an overlapped send has already left.
    """

    num_microbatches: Count
    straggler_factor: Ratio
    send_time: Seconds
    nic_time: Seconds
    overlap_slowdown: Ratio
    has_blocking_sends: bool
    has_paired_passes: bool
    flight_time: Seconds = 0.0


class RankMemory(NamedTuple):
    """The activations, trainable parameters and frozen weights of a pipeline rank.

    Fields:
        capacity_ratio: The memory of `cluster.device` ÷ that of the rank's own GPUs.
    """

    activation_bytes: Bytes
    num_parameters: Count
    num_expert_parameters: Count
    frozen_bytes: Bytes = 0.0
    frozen_expert_bytes: Bytes = 0.0
    scale_bytes: Bytes = 0.0
    capacity_ratio: Ratio = 1.0


class PipelineEstimate(NamedTuple):
    """Estimated pipeline time and per-rank memory, without data parallelism and optimizer.

    Fields:
        time: From the first forward pass to the last backward pass.
        hidden_time: Saved by overlapping forward with backward passes; already deducted from
            `time`.
        forward_time, backward_time: For one micro-batch on the busiest rank.
        ranks: The ranks that may have the peak memory, rank 0 first.
    """

    time: Seconds
    hidden_time: Seconds
    num_microbatches: Count
    forward_time: Seconds
    backward_time: Seconds
    ranks: tuple[RankMemory, ...]


def estimate_pipeline(
    layout: Layout,
    costs: LayerCosts,
    stage_costs: CostTable,
    conditions: PipelineConditions,
    capacity_ratios: CostTable | None = None,
) -> PipelineEstimate:
    """Estimate pipeline time and per-rank memory from the costs of the virtual stages.

    Args:
        capacity_ratios: `RankMemory.capacity_ratio` of each rank, if the GPUs differ.
    """
    pp_size = layout.pipeline
    num_microbatches = conditions.num_microbatches
    rank_costs = sum_by_rank(layout, stage_costs)
    forward = rank_costs[:, CostColumn.FORWARD]
    backward = rank_costs[:, CostColumn.BACKWARD]
    compute_time = rank_costs[:, CostColumn.COMPUTE]
    pass_time = forward + backward
    steady_time = pass_time - _hidden_time(pp_size, pass_time, compute_time, conditions)
    if layout.chunks > 1:
        stage_times = stage_costs[:, CostColumn.FORWARD] + stage_costs[:, CostColumn.BACKWARD]
        excess_time = max(layout.chunks * stage_times[:-1].max() - pass_time.max(), 0.0)
        steady_time = steady_time + _UNEVEN_CHUNK_STALL * excess_time
    straggler_delay = (conditions.straggler_factor - 1) * compute_time
    if pp_size == 1:
        device_time = steady_time[0] + straggler_delay[0]
        time = num_microbatches * float(max(device_time, rank_costs[0, CostColumn.HOST_TIME]))
    else:
        delayed_times = pass_time + straggler_delay, steady_time + straggler_delay
        time = _pipeline_time(layout, rank_costs, *delayed_times, conditions)
    activation_bytes, parameter_columns = _size_ranks(
        layout, costs, stage_costs, rank_costs, num_microbatches
    )
    # The sharding is not known yet, so keep every rank that could have the peak.
    most_bytes_rank = int((activation_bytes + parameter_columns[:, 2]).argmax())
    most_params_rank = int(parameter_columns[:, 0].argmax())
    peak_memory_ranks = dict.fromkeys([0, pp_size - 1, most_bytes_rank, most_params_rank])
    if capacity_ratios is not None:
        for sizes in (activation_bytes + parameter_columns[:, 2], parameter_columns[:, 0]):
            peak_memory_ranks[int((sizes * capacity_ratios).argmax())] = None
        parameter_columns = np.column_stack([parameter_columns, capacity_ratios])
    busiest_rank = pass_time.argmax()
    host_slowdown = max(
        rank_costs[busiest_rank, CostColumn.HOST_TIME] / pass_time[busiest_rank], 1.0
    )
    return PipelineEstimate(
        time,
        num_microbatches * max(float(pass_time.max() - steady_time.max()), 0.0),
        num_microbatches,
        float(host_slowdown * forward[busiest_rank]),
        float(host_slowdown * backward[busiest_rank]),
        tuple(
            RankMemory(float(activation_bytes[rank]), *parameter_columns[rank].tolist())
            for rank in peak_memory_ranks
        ),
    )


def list_rank_memories(
    layout: Layout, costs: LayerCosts, stage_costs: CostTable, num_microbatches: Count
) -> list[RankMemory]:
    """Return what every pipeline rank holds, given the costs of the virtual stages."""
    rank_costs = sum_by_rank(layout, stage_costs)
    columns = _size_ranks(layout, costs, stage_costs, rank_costs, num_microbatches)
    return [RankMemory(*row) for row in np.column_stack(columns).tolist()]


def _size_ranks(
    layout: Layout,
    costs: LayerCosts,
    stage_costs: CostTable,
    rank_costs: CostTable,
    num_microbatches: Count,
) -> tuple[CostTable, CostTable]:
    """Return each rank's activations [B], and a row with the next fields of its `RankMemory`."""
    activation_bytes = _peak_activations(layout, stage_costs, rank_costs, num_microbatches)
    activation_bytes[:-1] += costs.block_working_bytes
    activation_bytes[-1] += max(
        costs.head_working_bytes, costs.block_working_bytes if layout.pipeline == 1 else 0.0
    )
    parameter_columns = rank_costs[:, CostColumn.PARAMETERS : CostColumn.SCALE_BYTES + 1]
    if layout.schedule == "dualpipe":
        parameter_columns = 2 * parameter_columns  # each rank holds two stages, not their mean
    return activation_bytes, parameter_columns


def bound_pipeline_time(
    layout: Layout, total_costs: CostTable, imbalance: Ratio, conditions: PipelineConditions
) -> Seconds:
    """Return a lower bound on the time of `estimate_pipeline` for equal or balanced stages [s].

    Args:
        total_costs: The costs of all layers, by `CostColumn`.
        imbalance: A lower bound on the busiest rank's time ÷ the mean.
    """
    pp_size = layout.pipeline
    send_time = conditions.send_time
    forward, backward, wgrad_time, compute_time, *_, host_time = (total_costs / pp_size).tolist()
    pass_time = forward + backward + (conditions.straggler_factor - 1) * compute_time
    steady_time = pass_time - _hidden_time(pp_size, forward + backward, compute_time, conditions)
    num_sends = 2 * layout.stages_per_rank  # an end stage blocks for one fewer
    exposed_sends = (
        num_sends - 1 if conditions.has_blocking_sends else num_sends * conditions.overlap_slowdown
    )
    sends_time = exposed_sends * (send_time - conditions.flight_time)
    if layout.schedule == "dualpipe":  # its ranks hold the mean of two stages
        imbalance = 1.0
    # A lighter last rank makes up for at most this part of its wait for the rank before it.
    num_waits = pp_size - 1 - (1 - 1 / pp_size)
    fill_time = num_waits * _exposed_time(layout, forward, pass_time, wgrad_time, send_time)
    microbatch_time = max(steady_time + sends_time, host_time, conditions.nic_time)
    mean_time = conditions.num_microbatches * microbatch_time + fill_time
    return float(
        max(mean_time, conditions.num_microbatches * (imbalance * steady_time + sends_time))
    )


def _hidden_time(
    pp_size: int, pass_time: Times, compute_time: Times, conditions: PipelineConditions
) -> Times:
    """Return the communication time that paired passes hide, per micro-batch [s]."""
    if not conditions.has_paired_passes:
        return 0.0
    paired_fraction = max(1 - pp_size / conditions.num_microbatches, 0.0)
    hideable_time = minimum(compute_time, pass_time - compute_time)
    return paired_fraction * _PAIRED_OVERLAP_FRACTION * hideable_time


def _exposed_time(
    layout: Layout, forward: Times, pass_time: Times, wgrad_time: Times, send_time: Seconds
) -> Times:
    """Return how long the ranks after a rank wait for it, at the start and end of a step [s]."""
    match layout.schedule:
        case "zb-h1" | "zb-auto":
            return maximum(pass_time - 2 * wgrad_time, forward) + send_time
        case "zb-h2":
            return maximum(pass_time - 3 * wgrad_time, forward) + send_time
        case "zb-v" | "dualpipe-v":
            return forward / 2 + send_time
        case "dualpipe":
            return forward / 2
    return pass_time / layout.stages_per_rank + 2 * send_time


def sum_by_rank(layout: Layout, stage_costs: CostTable) -> CostTable:
    """Sum the virtual stages' time and memory per micro-batch for each pipeline rank."""
    pp_size = layout.pipeline
    rank_costs = stage_costs
    if layout.schedule in {"zb-v", "dualpipe-v"}:  # rank r holds stages r and 2 p - 1 - r
        rank_costs = stage_costs[:pp_size] + stage_costs[pp_size:][::-1]
    elif layout.schedule == "dualpipe":  # half of the micro-batches run in each direction
        rank_costs = (stage_costs + stage_costs[::-1]) / 2
    elif layout.chunks > 1:
        rank_costs = stage_costs.reshape(layout.chunks, pp_size, -1).sum(axis=0)
    return rank_costs


def _pipeline_time(
    layout: Layout,
    rank_costs: CostTable,
    pass_time: CostTable,
    steady_time: CostTable,
    conditions: PipelineConditions,
) -> Seconds:
    """Return the time from the first forward to the last backward pass of a pipeline [s]."""
    pp_size = layout.pipeline
    num_microbatches = conditions.num_microbatches
    num_chunks = layout.stages_per_rank
    forward = rank_costs[:, CostColumn.FORWARD]
    wgrad_time = rank_costs[:, CostColumn.WGRAD]
    send_time = num_chunks * (conditions.send_time - conditions.flight_time)
    if conditions.has_blocking_sends:
        blocking_time = np.full(pp_size, 2 * send_time)
        blocking_time[[0, -1]] -= conditions.send_time  # the end stages have one neighbour
        steady_time = steady_time + blocking_time
    else:
        steady_time = np.maximum(
            steady_time + 2 * send_time * conditions.overlap_slowdown, send_time
        )
    steady_time = np.maximum(steady_time, rank_costs[:, CostColumn.HOST_TIME])
    steady_time = np.maximum(steady_time, conditions.nic_time)
    exposed_time = _exposed_time(layout, forward, pass_time, wgrad_time, conditions.send_time)
    fill_time = exposed_time.cumsum() - exposed_time
    time = float((num_microbatches * steady_time + fill_time).max())
    # The first micro-batch's round trip bounds steps with few micro-batches.
    splits_backward = SCHEDULES[layout.schedule].splits_backward
    round_trip_time = float((pass_time - wgrad_time if splits_backward else pass_time).sum())
    round_trip_time += 2 * (layout.num_stages - 1) * conditions.send_time
    if layout.schedule == "naive":
        return num_microbatches * round_trip_time
    if layout.schedule == "gpipe":
        return round_trip_time + (num_microbatches - 1) * float(steady_time.max())
    if layout.schedule == "1f1b":
        # A micro-batch can only start when the one p places earlier has returned.
        num_rounds, remainder = divmod(num_microbatches - 1, pp_size)
        max_steady_time = float(steady_time.max())
        time = max(time, (num_rounds + 1) * round_trip_time + remainder * float(steady_time.min()))
        return max(time, round_trip_time + max(num_microbatches - pp_size, 0) * max_steady_time)
    if layout.schedule == "interleaved":
        return max(time, num_microbatches // pp_size * round_trip_time / 2, round_trip_time)
    return max(time, round_trip_time)


def _peak_activations(
    layout: Layout, stage_costs: CostTable, rank_costs: CostTable, num_microbatches: Count
) -> CostTable:
    """Return the peak size of the saved activations on each rank [B]."""
    pp_size = layout.pipeline
    saved_bytes = rank_costs[:, CostColumn.SAVED_ACTIVATIONS]
    deferred_wgrad_bytes = rank_costs[:, CostColumn.WGRAD_ACTIVATIONS]
    rank = np.arange(pp_size, dtype=float)
    num_deferred = np.zeros(pp_size)
    match layout.schedule:
        case "naive":
            in_flight = np.ones(pp_size)
        case "gpipe":
            in_flight = np.full(pp_size, float(num_microbatches))
        case "interleaved":
            # A round of every chunk, and then more of the first or fewer of the last.
            num_extra = np.minimum(pp_size - 2 * rank - 1, num_microbatches - pp_size)
            stage_bytes = stage_costs[:, CostColumn.SAVED_ACTIVATIONS]
            chunk_bytes = np.where(num_extra > 0, stage_bytes[:pp_size], stage_bytes[-pp_size:])
            peak: CostTable = pp_size * saved_bytes + num_extra * chunk_bytes
            return peak
        case "zb-h1" | "zb-auto":
            in_flight = pp_size - rank
            num_deferred = rank
        case "zb-h2":
            in_flight = 2 * (pp_size - rank) - 1
            num_deferred = 2 * rank
        case "zb-v":
            in_flight = np.full(pp_size, 1.0 * pp_size)
            num_deferred = np.full(pp_size, pp_size / 2)
        case "dualpipe":
            in_flight = np.full(pp_size, pp_size + 1.0)
            num_deferred = np.full(pp_size, pp_size / 2)
        case "dualpipe-v":
            in_flight = np.full(pp_size, pp_size + 0.5)
            num_deferred = np.full(pp_size, pp_size / 2)
        case _:
            in_flight = pp_size - rank
    peak_bytes: CostTable = np.maximum(
        np.minimum(in_flight, num_microbatches) * saved_bytes,
        np.minimum(num_deferred, num_microbatches) * deferred_wgrad_bytes,
    )
    return peak_bytes
