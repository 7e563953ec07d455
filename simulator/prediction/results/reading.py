"""Steps that wait for their samples: a node reads and decodes them beside the steps.

Assumes: it reads ahead, so that in the long run the slower of the two sets the pace.
"""

from __future__ import annotations

from dataclasses import replace

from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.prediction.results.metrics import Breakdown
from rehearsal.topologies.units import Seconds


def reading_wait(plan: Plan, step_time: Seconds) -> Seconds:
    """Time for which the nodes of a plan wait for the samples of a step [s].

    max(0, B / (nodes · rate) - T)

    Args:
        plan: of the step.
        step_time: T, if all samples are there [s].
    """
    rate = plan.cluster.read_rate
    if rate is None:
        return 0.0
    return max(plan.batch.global_ / (plan.cluster.nodes * rate) - step_time, 0.0)


def with_reading(parts: Breakdown, wait: Seconds) -> Breakdown:
    """Parts of a step that also waits for its samples, which the host brings."""
    return replace(parts, host_s=parts.host_s + wait) if wait else parts
