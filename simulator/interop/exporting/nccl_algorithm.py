"""Choose NCCL_ALGO for an exported job, and predict the job as it is launched."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace
from typing import NamedTuple

from rehearsal.simulator.cost_models.collectives.algorithm_choice import (
    FASTEST_ALGORITHM,
    LIBRARY_ALGORITHM,
    NCCL_ALL_REDUCES,
    UNNAMED_ALGORITHMS,
)
from rehearsal.simulator.errors import RehearsalError
from rehearsal.simulator.planning.auto_algorithm import ALGORITHM_KEY, has_fixed_algorithms
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.planning.sites import count_sites
from rehearsal.simulator.planning.unseen_links import has_unseen_links
from rehearsal.simulator.prediction.predict import predict
from rehearsal.simulator.prediction.resolve import find_verdict
from rehearsal.simulator.pricing.nccl.topology import nccl_generation
from rehearsal.topologies.profile import Profile
from rehearsal.topologies.units import Seconds, format_quantity

_MIN_NOTED_RATIO = 1.02


class NcclAlgorithm(NamedTuple):
    """A value of NCCL_ALGO, empty if NCCL should choose, and comments on it and the step time."""

    value: str = ""
    comments: tuple[str, ...] = ()


def choose_nccl_algorithm(plan: ResolvedPlan, planned: str) -> NcclAlgorithm:
    """Return NCCL_ALGO if it shortens the whole step, with the time of the launched job.

    Args:
        planned: The algorithm with which the user's plan is predicted.
    """

    def predict_time(algorithm: str, profile: Profile | None = None) -> Seconds:
        return predict(plan.source.replace({ALGORITHM_KEY: algorithm}), profile=profile).step_time_s

    own = LIBRARY_ALGORITHM if has_fixed_algorithms(plan.cluster) else FASTEST_ALGORITHM
    can_differ = planned not in UNNAMED_ALGORITHMS or has_unseen_links(plan.cluster)
    try:
        time = predict_time(own)
        planned_time = predict_time(planned) if can_differ and planned != own else time
    except RehearsalError:  # a job that is too large to simulate can still be launched
        return NcclAlgorithm()
    value, to_beat = "", time / _MIN_NOTED_RATIO
    for name in _list_candidates(plan, planned):
        # The variable applies to every communicator, so TP's all-reduces lose NVLS.
        profile = replace(plan.profile, forced_all_reduce=name)
        with suppress(RehearsalError):  # some compression methods allow only a ring
            if (forced_time := predict_time(name, profile)) < to_beat:
                # Without the prefix, a tree would leave all-gathers with no algorithm.
                value = f"allreduce:{NCCL_ALL_REDUCES[name]}"
                time = to_beat = forced_time
    caveat = ", but the job is predicted to run out of memory" * (find_verdict(plan) == "no")
    comments = [f"Predicted step time: {format_quantity(time, 's')}{caveat}."]
    if value:
        comments.append(f"That time needs NCCL_ALGO={value} (NCCL 2.24 or later).")
    if max(time / planned_time, planned_time / time) > _MIN_NOTED_RATIO:
        planned_text = format_quantity(planned_time, "s")
        comments.append(
            f"With the plan's algorithms, which this job does not run, it is {planned_text}."
        )
    return NcclAlgorithm(value, tuple(comments))


def _list_candidates(plan: ResolvedPlan, planned: str) -> list[str]:
    """Return the plan's all-reduce if NCCL has it, and else NCCL's own if the job spans sites."""
    if planned == LIBRARY_ALGORITHM or nccl_generation(plan.built_cluster) is None:
        return []
    if planned in NCCL_ALL_REDUCES:
        return [planned]
    return [*NCCL_ALL_REDUCES] if count_sites(plan.cluster) > 1 else []
