"""Closed-form time and activation memory of a pipeline with unequal stages.

Rank r runs m micro-batches of a_r seconds each. It also waits for the first one to
arrive, and the step goes on until the last one is back on rank 0:

    T = max over r of (m · a_r + the part of earlier ranks' work that stays exposed)

This is exact for equal stages and free transfers, and tends to be low otherwise.

Source: Narayanan et al., arXiv:2104.04473, section 2.2 (1F1B, interleaving); Qi et al.,
arXiv:2401.10241, table 2 (zero bubble); DeepSeek-AI, arXiv:2412.19437, table 2.
"""

from __future__ import annotations

from typing import NamedTuple

import numpy as np

from rehearsal.simulator.analyses.search.layer_costs import Cost, LayerCosts, Table
from rehearsal.simulator.analyses.search.layout import Layout
from rehearsal.simulator.primitives.schedules.table import SCHEDULES
from rehearsal.topologies.units import Bytes, Count, Ratio, Seconds

PAIR_OVERLAP: Ratio = 0.45
"""Share of the communication of two paired passes that compute hides, at best.

The passes take turns in a fixed order, whatever the length of each turn.
"""
_UNEVEN_STALL: Ratio = 0.15  # of the time by which a rank's longest chunk is longer


class Execution(NamedTuple):
    """How a layout's micro-batches run.

    Fields:
        microbatches: of one replica in a step [1].
        lateness: kernel time on the slowest GPU over the mean [1].
        send: time of one transfer between stages [s].
        slowdown: compute time lost per second of overlapped transfers [1].
        sends_block: whether a rank waits for its transfers.
        passes_overlap: whether a forward and a backward pass hide each other's
            communication.
    """

    microbatches: int
    lateness: Ratio
    send: Seconds
    slowdown: Ratio
    sends_block: bool
    passes_overlap: bool


class RankLoad(NamedTuple):
    """What one pipeline rank holds: other memory [B], and parameters [1].

    Frozen weights, and the expert-parallel ones among them, are given by size [B].
    """

    other: Bytes
    parameters: Count
    experts: Count
    frozen: Bytes = 0.0
    frozen_experts: Bytes = 0.0


class PipelineEstimate(NamedTuple):
    """A step without data-parallel communication and the optimizer.

    Fields:
        time: from the first forward pass to the last backward pass [s].
        hidden: what paired passes have saved of that [s].
        microbatches: of one replica in a step [1].
        forward, backward: of one micro-batch on the busiest rank [s].
        ranks: those that may need the most memory, rank 0 first.
    """

    time: Seconds
    hidden: Seconds
    microbatches: int
    forward: Seconds
    backward: Seconds
    ranks: tuple[RankLoad, ...]


def pipeline_estimate(
    layout: Layout, costs: LayerCosts, stages: Table, run: Execution
) -> PipelineEstimate:
    """Estimate a layout whose virtual stages have the costs `stages`."""
    count = layout.pipeline
    ranks = _by_rank(layout, stages)
    forward, backward = ranks[:, Cost.FORWARD], ranks[:, Cost.BACKWARD]
    compute, work = ranks[:, Cost.COMPUTE], forward + backward
    steady = work
    if run.passes_overlap:
        paired = max(1 - count / run.microbatches, 0.0)
        steady = work - paired * PAIR_OVERLAP * np.minimum(compute, work - compute)
    if layout.chunks > 1:
        longest = (stages[:, Cost.FORWARD] + stages[:, Cost.BACKWARD])[:-1].max()
        steady = steady + _UNEVEN_STALL * max(layout.chunks * longest - work.max(), 0.0)
    late = (run.lateness - 1) * compute
    if count == 1:
        time = run.microbatches * float(max(steady[0] + late[0], ranks[0, Cost.HOST]))
    else:
        time = _time(layout, ranks, work + late, steady + late, run)
    other = _activations(layout, stages, ranks, run.microbatches)
    other[:-1] += costs.block_working
    other[-1] += max(costs.head_working, costs.block_working if count == 1 else 0.0)
    held = ranks[:, Cost.PARAMETERS : Cost.FROZEN_EXPERTS + 1]
    if layout.schedule == "dualpipe":
        held = 2 * held
    fullest = dict.fromkeys(
        [0, count - 1, int((other + held[:, 2]).argmax()), int(held[:, 0].argmax())]
    )
    busiest = work.argmax()
    stretch = max(ranks[busiest, Cost.HOST] / work[busiest], 1.0)
    return PipelineEstimate(
        time,
        run.microbatches * max(float(work.max() - steady.max()), 0.0),
        run.microbatches,
        float(stretch * forward[busiest]),
        float(stretch * backward[busiest]),
        tuple(RankLoad(float(other[r]), *held[r].tolist()) for r in fullest),
    )


def _by_rank(layout: Layout, stages: Table) -> Table:
    """Costs of one micro-batch on each rank."""
    count, found = layout.pipeline, stages
    if layout.schedule in {"zb-v", "dualpipe-v"}:
        found = stages[:count] + stages[count:][::-1]
    elif layout.schedule == "dualpipe":
        found = (stages + stages[::-1]) / 2
    elif layout.chunks > 1:
        found = stages.reshape(layout.chunks, count, -1).sum(axis=0)
    return found


def _time(layout: Layout, ranks: Table, work: Table, steady: Table, run: Execution) -> Seconds:
    """Time of all passes, given a micro-batch's time alone and in steady state [s]."""
    count, microbatches = layout.pipeline, run.microbatches
    chunks = layout.num_stages // count
    forward, weights = ranks[:, Cost.FORWARD], ranks[:, Cost.WEIGHTS]
    sends = chunks * run.send
    if run.sends_block:
        ends = np.full(count, 2 * sends)
        ends[[0, -1]] -= run.send
        steady = steady + ends
    else:
        steady = np.maximum(steady + 2 * sends * run.slowdown, sends)
    steady = np.maximum(steady, ranks[:, Cost.HOST])
    match layout.schedule:
        case "zb-h1" | "zb-auto":
            exposed = np.maximum(work - 2 * weights, forward) + run.send
        case "zb-h2":
            exposed = np.maximum(work - 3 * weights, forward) + run.send
        case "zb-v" | "dualpipe-v":
            exposed = forward / 2 + run.send
        case "dualpipe":
            exposed = forward / 2
        case _:
            exposed = work / chunks + 2 * run.send
    before = exposed.cumsum() - exposed
    time = float((microbatches * steady + before).max())
    # The first micro-batch's round trip bounds steps with few micro-batches.
    has_parts = SCHEDULES[layout.schedule].has_parts
    trip = float((work - weights if has_parts else work).sum())
    trip += 2 * (layout.num_stages - 1) * run.send
    if layout.schedule == "gpipe":
        return trip + (microbatches - 1) * float(steady.max())
    if layout.schedule == "1f1b":
        # A micro-batch can only start when the one p places earlier has returned.
        rounds, rest = divmod(microbatches - 1, count)
        slowest = float(steady.max())
        time = max(time, (rounds + 1) * trip + rest * float(steady.min()))
        return max(time, trip + max(microbatches - count, 0) * slowest)
    if layout.schedule == "interleaved":
        return max(time, microbatches // count * trip / 2, trip)
    return max(time, trip)


def _activations(layout: Layout, stages: Table, ranks: Table, microbatches: int) -> Table:
    """Activations that each rank keeps at its peak [B]."""
    count = layout.pipeline
    saved, deferred = ranks[:, Cost.SAVED], ranks[:, Cost.DEFERRED]
    rank = np.arange(count, dtype=float)
    waiting = np.zeros(count)
    match layout.schedule:
        case "gpipe":
            in_flight = np.full(count, float(microbatches))
        case "interleaved":
            # A round of every chunk, and then more of the first or fewer of the last.
            more = np.minimum(count - 2 * rank - 1, microbatches - count)
            ends = stages[:count, Cost.SAVED], stages[-count:, Cost.SAVED]
            peak: Table = count * saved + more * np.where(more > 0, *ends)
            return peak
        case "zb-h1" | "zb-auto":
            in_flight, waiting = count - rank, rank
        case "zb-h2":
            in_flight, waiting = 2 * (count - rank) - 1, 2 * rank
        case "zb-v":
            in_flight, waiting = np.full(count, float(count)), np.full(count, count / 2)
        case "dualpipe":
            in_flight, waiting = np.full(count, count + 1.0), np.full(count, count / 2)
        case "dualpipe-v":
            in_flight, waiting = np.full(count, count + 0.5), np.full(count, count / 2)
        case _:
            in_flight = count - rank
    kept: Table = np.maximum(
        np.minimum(in_flight, microbatches) * saved, np.minimum(waiting, microbatches) * deferred
    )
    return kept
