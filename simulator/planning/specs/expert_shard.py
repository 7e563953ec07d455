"""How a plan spreads experts over GPUs, and how its router and dispatcher load them."""

from __future__ import annotations

from rehearsal.models.experts.moe_routing import estimate_load_spread, expected_imbalance
from rehearsal.models.kernel_work import ExpertShardSpec
from rehearsal.models.model import Model, find_experts
from rehearsal.simulator.planning.model_setup.moe_implementation import resolve_permutation
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.precision.dtype_sizes import dispatch_dtype_bytes
from rehearsal.simulator.profiles.moe_software import DEEPEP_DISPATCHERS
from rehearsal.units import Count, Ratio


def build_expert_shard_spec(plan: Plan, model: Model) -> ExpertShardSpec:
    """Describe the MoE layers of a plan."""
    parallelism = plan.parallelism
    dims = plan.parallelism.parallel_dims
    traits = plan.training.traits
    ep_size = dims.expert * (dims.tensor if dims.has_unsharded_experts else 1)
    imbalance = min(parallelism.expert_imbalance or 1.0, ep_size)
    if assumes_real_router(plan):
        imbalance = estimate_router_imbalance(model, ep_size)
    return ExpertShardSpec(
        ep_size=ep_size,
        load_imbalance=imbalance,
        has_unsharded_experts=dims.has_unsharded_experts,
        dispatch_dtype_bytes=dispatch_dtype_bytes(plan.training.dispatch_precision),
        dispatch_group_size=dims.dispatch_group_size,
        max_groups_per_token=parallelism.expert_nodes or _get_node_limit(model),
        gathers_tokens=traits.gathers_moe_tokens,
        sends_unique_tokens=plan.moe_dispatcher in DEEPEP_DISPATCHERS,
        sends_all_tokens=plan.moe_dispatcher == "allgather",
        is_round_robin=traits.balances_round_robin and parallelism.expert_imbalance == 1,
        permutation=resolve_permutation(plan),
    )


def assumes_real_router(plan: Plan) -> bool:
    """Return whether a plan has EP, and neither states its imbalance nor caps the experts' load."""
    parallelism = plan.parallelism
    is_unknown = parallelism.expert_imbalance is None and plan.model.capacity_factor is None
    return is_unknown and parallelism.expert > 1


def estimate_router_imbalance(model: Model, ep_size: Count, spread_factor: Ratio = 1.0) -> Ratio:
    """Return the load of the busiest EP rank over the mean, under the model's trained router.

    Args:
        spread_factor: Scales the usual spread of the experts' loads.
    """
    experts = find_experts(model)
    if experts is None:
        return 1.0
    num_experts = experts.num_experts
    spread = estimate_load_spread(num_experts, is_node_limited=_get_node_limit(model) > 0)
    imbalance = expected_imbalance(num_experts, ep_size, spread_factor * spread)
    # An expert gets each token at most once. Rounding lets a plan state the same value.
    return round(min(imbalance, num_experts / experts.top_k), 2)


def _get_node_limit(model: Model) -> int:
    return model.shape.experts.node_limit if model.shape and model.shape.experts else 0
