"""Build the `CostModel` of a plan, from its cluster, its profile and its training settings."""

from __future__ import annotations

from rehearsal.simulator.algorithms.convolutions.algorithm_selection import LEGACY_CONV_LIBRARIES
from rehearsal.simulator.formulas.stragglers import straggler_slowdown
from rehearsal.simulator.planning.network.auto_algorithm import resolve_algorithm, runs_library
from rehearsal.simulator.planning.network.sites import locate_sites
from rehearsal.simulator.planning.precision.low_precision import high_precision_dtype, peak_flops
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.profiles.profile import Profile, with_blocking_launch, with_graph_launch
from rehearsal.simulator.timing.cache import override_profile
from rehearsal.simulator.timing.cost_model import CostModel
from rehearsal.simulator.timing.measured_step_scaling import (
    node_contention_slowdown,
    scale_to_measured_step,
)
from rehearsal.simulator.timing.server_exchange import build_server_exchange
from rehearsal.units import Count, Ratio


def build_cost_model(plan: ResolvedPlan) -> CostModel:
    """Build the cost model of a plan's kernels and messages."""
    cluster = plan.built_cluster
    profile = plan.profile
    convolution = plan.training.convolution
    precision = plan.training.precision
    conv_algorithms = profile.convolutions
    if convolution != "auto":
        conv_algorithms = LEGACY_CONV_LIBRARIES.get(convolution) or (convolution,)

    # The plan's launch mode and kernels change some constants of the profile.
    if plan.training.cuda_graph:
        profile = with_graph_launch(profile)
    elif plan.training.launch_blocking:
        profile = with_blocking_launch(profile)
    is_eager = plan.model.kernels in {None, "eager"}
    is_channels_last = plan.training.channels_last
    if is_channels_last is None:
        is_channels_last = plan.built_model.is_channels_last
    profile = override_profile(
        profile,
        convolutions=conv_algorithms,
        has_channels_last=is_channels_last,
        has_image_kernels=plan.model.kernels != "compiled",
        maps_host=profile.maps_host if is_eager else 1.0,
        sustained_efficiency=_sustained_efficiency(plan, profile),
    )
    num_microbatches = max(plan.num_microbatches, 1)  # a search may probe other layouts
    cost_model = CostModel(
        cluster=cluster,
        profile=profile,
        peak_flops=cluster.device.peak[high_precision_dtype(precision)],
        low_precision_peak_flops=peak_flops(cluster.device, precision),
        dims=plan.parallelism.parallel_dims,
        dp_algorithm=resolve_algorithm(plan),
        kernel_table=None if plan.cluster.cores else profile.kernels.get(precision),
        servers=build_server_exchange(plan, profile),
        straggler_factor=plan_straggler_factor(plan, profile, num_microbatches),
        sites=locate_sites(plan, profile),
        runs_library=runs_library(plan),
    )
    return scale_to_measured_step(plan, cost_model)


def _sustained_efficiency(plan: ResolvedPlan, profile: Profile) -> Ratio:
    """Return the fraction of peak FLOP/s that the plan's large GEMMs sustain.

    bf16 uses the profile's `bf16_efficiency`, if it has one, unless kernels are compiled.
    """
    is_slow = plan.training.precision == "bf16" and plan.model.kernels != "compiled"
    if is_slow and profile.bf16_efficiency:
        return profile.bf16_efficiency
    return profile.sustained_efficiency


def plan_straggler_factor(plan: ResolvedPlan, profile: Profile, num_microbatches: Count) -> Ratio:
    """Return the kernel time of the slowest GPU relative to the mean.

    The random variation per pass excludes contention within a node, because a late GPU runs alone.
    With parameter servers the factor is 1, because the other GPUs keep the links busy in the
    meantime.
    """
    if plan.synchronization.scheme == "parameter-server":
        return 1.0
    pass_spread = profile.pass_spread / node_contention_slowdown(plan)
    persistent_factor = straggler_slowdown(profile.device_spread, plan.world_size, 1)
    return persistent_factor * straggler_slowdown(pass_spread, plan.world_size, num_microbatches)
