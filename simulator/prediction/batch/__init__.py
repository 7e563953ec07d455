"""The analytical engine for many plans at once: closed forms over NumPy arrays.

All plans share a model and a cluster and differ in how they are split. Layers are
priced once per distinct (tensor, micro-batch) by the same formulas as everywhere, in
one vectorised pass; stages, pipeline and gradient sums are then array arithmetic.

    T = (m - 1) max aᵢ + Σᵢ (fᵢ + bᵢ) + 2 (p - 1) c  + gradients + norm + optimizer

with fᵢ, bᵢ the passes of stage i, c a transfer, and aᵢ = fᵢ + bᵢ + the transfers of
stage i: bottleneck plus fill and drain. What ZeRO-2 and 3 send meanwhile lengthens the
passes (`gathering.py`).

Limits: exact for equal stages and free transfers; otherwise the bottleneck stage is
taken to run without gaps, and of gradients summed during the last backward, what is
exposed is what does not fit under it. Where transfers cost little the difference to
the longest path is below a percent, and tests bound it; where they dominate (chunks
over 10 Gbit/s, say) it reached 35 %. Price the best candidates again, one by one.

Messages slow the kernels of their own body and those under gradient sums; sends slow
none.

Source: Narayanan et al., arXiv:2104.04473, section 2.2 (bubble of both schedules).
"""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from rehearsal.simulator.cost_models.formulas.elementwise import maximum
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.rules.tokens import num_experts
from rehearsal.simulator.prediction.batch.context import Context
from rehearsal.simulator.prediction.batch.covered import check_closed_form
from rehearsal.simulator.prediction.batch.ending import ending_time
from rehearsal.simulator.prediction.batch.memory import peak_memory
from rehearsal.simulator.prediction.batch.passes import passes_time
from rehearsal.simulator.prediction.batch.splits import Splits
from rehearsal.topologies.profile import Profile
from rehearsal.topologies.units import Seconds

__all__ = ["BatchResult", "Splits", "predict_batch"]


@dataclass(frozen=True, slots=True, eq=False)
class BatchResult:
    """Predictions, one entry per plan.

    Fields:
        step_time: of one optimizer step [s].
        memory_peak: of the fuller of first and last stage [B].
        fits: whether that is within the device's memory.
    """

    step_time: NDArray[np.float64]
    memory_peak: NDArray[np.float64]
    fits: NDArray[np.bool_]


def predict_batch(
    plan: Plan, splits: Splits, *, profile: Profile | None = None
) -> BatchResult:
    """Predictions of `plan` under every one of `splits`.

    Args:
        plan: everything that the batch shares: model, batch size, cluster, training,
            ZeRO, sequence parallelism, and recomputation where the splits name none;
            its own degrees are not used.
        splits: valid splits, such as `all_splits.py` lists.
        profile: constants to price with; the device's own if left out.

    Raises:
        ValueError: there is no closed form for what the plan asks for, which is named.
    """
    check_closed_form(plan)
    time, peak = np.empty(len(splits)), np.empty(len(splits))
    for places, group in splits.groups(num_experts(plan.build_model())):
        context = Context.of(plan, group, profile)
        time[places] = step_time(context)
        peak[places] = peak_memory(context)
    return BatchResult(time, peak, peak <= plan.build_cluster().device.memory)


def step_time(context: Context) -> Seconds:
    """Time of one step of every plan, or that of reading its samples [s]."""
    time, plan = passes_time(context) + ending_time(context), context.plan
    if (rate := plan.cluster.read_rate) is None:
        return time
    return maximum(time, plan.batch.global_ / (plan.cluster.nodes * rate))
