"""Statistics of an MoE router: the load of the busiest GPU, and how far a token travels.

The load of each expert follows a gamma distribution, independently of other experts and layers.
Its spread is the coefficient of variation: the standard deviation over the mean.

Limits: the spread does not depend on the data, the micro-batch size or the progress of training,
and experts are not replicated or moved to balance the load.
"""

from __future__ import annotations

from functools import lru_cache
from math import prod, sqrt
from statistics import NormalDist, fmean

USUAL_LOAD_SPREAD = 0.7
"""Granite 3.1 1B-A400M, with 32 experts, has 0.61 on prose and 0.81 on code (2,304 tokens)."""
NODE_LIMITED_LOAD_SPREAD = 0.24
"""The spread at which DeepSeek-V3 has its measured imbalance of 1.30 at EP 64 (Dots-Infra/UltraEP
@94cab09). It is assumed for all routers that were trained with a node limit."""
_MEASURED_EXPERTS = 32
_NUM_QUANTILES = 200


def estimate_load_spread(num_experts: int, *, is_node_limited: bool = False) -> float:
    """Return the spread of the experts' loads under a trained router.

    Assumes: below the 32 experts that were measured, it falls linearly to zero for one expert.
    """
    spread = NODE_LIMITED_LOAD_SPREAD if is_node_limited else USUAL_LOAD_SPREAD
    return spread * min((num_experts - 1) / (_MEASURED_EXPERTS - 1), 1.0)


@lru_cache(maxsize=256)
def expected_imbalance(num_experts: int, num_groups: float, spread: float) -> float:
    """Return the expected load of the busiest of `num_groups` GPUs or nodes, over the mean.

    A group's load is gamma-distributed too, so its cube root is nearly normal (the approximation of
    Wilson and Hilferty). The quantile q of the maximum is the quantile q^(1/n) of one group.

    >>> [round(expected_imbalance(32, ep_size, 0.7), 1) for ep_size in (1, 2, 16)]
    [1.0, 1.1, 2.1]
    """
    if num_groups <= 1 or not spread:
        return 1.0
    variance = spread**2 * num_groups / num_experts / 9
    cube_root = NormalDist(1 - variance, sqrt(variance))
    quantiles = ((index + 0.5) / _NUM_QUANTILES for index in range(_NUM_QUANTILES))
    return fmean(cube_root.inv_cdf(quantile ** (1 / num_groups)) ** 3 for quantile in quantiles)


def node_imbalance(
    gpu_imbalance: float, num_experts: int, ep_size: float, num_nodes: float
) -> float:
    """Return the load of the busiest node over the mean, given that of the busiest GPU."""
    node_excess = expected_imbalance(num_experts, num_nodes, USUAL_LOAD_SPREAD) - 1
    gpu_excess = expected_imbalance(num_experts, ep_size, USUAL_LOAD_SPREAD) - 1
    return 1 + (gpu_imbalance - 1) * node_excess / gpu_excess


def pooled_imbalance(imbalance: float, num_layers: float) -> float:
    """Return the imbalance of the sum over layers, which have different busiest GPUs."""
    return 1 + (imbalance - 1) / sqrt(max(num_layers, 1))


def groups_reached(
    num_experts: float, top_k: int, num_groups: float, imbalance: float = 1.0
) -> float:
    """Return the expected number of GPUs or nodes that hold any of a token's experts.

    For g groups of E / g experts that is g · (1 - C(E - E / g, k) / C(E, k)). It is also the number
    of tokens that a group receives for each of its own. With an `imbalance`, the result is that of
    the busiest group, which attracts tokens as if it had that many times its experts.

    >>> round(groups_reached(512, 8, 8), 1)
    5.3
    """
    own_experts = imbalance * num_experts / num_groups
    miss_probability = prod(
        max(1 - own_experts / max(num_experts - num_chosen, 1), 0.0) for num_chosen in range(top_k)
    )
    return num_groups * (1 - miss_probability)
