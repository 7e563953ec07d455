"""Choose NCCL_ALGO and NCCL_BUFFSIZE for an exported job, and predict the job as it is launched."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace
from functools import partial
from math import inf
from typing import NamedTuple

from rehearsal.simulator.algorithms.collectives.algorithm_choice import (
    FASTEST_ALGORITHM,
    LIBRARY_ALGORITHM,
    NCCL_ALL_REDUCES,
    UNNAMED_ALGORITHMS,
)
from rehearsal.simulator.errors import RehearsalError
from rehearsal.simulator.interop.exporting.nccl_window import describe_buffers, find_needed_window
from rehearsal.simulator.interop.nccl_variables import format_nccl_algo
from rehearsal.simulator.memory.nccl_buffers import find_nccl_window
from rehearsal.simulator.planning.network.auto_algorithm import ALGORITHM_KEY, has_fixed_algorithms
from rehearsal.simulator.planning.network.unseen_links import has_several_sites, has_unseen_links
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.planning.sections.short_keys import WINDOW_KEY
from rehearsal.simulator.prediction.assumptions.transport_limits import assumes_wide_window
from rehearsal.simulator.prediction.predict import predict
from rehearsal.simulator.prediction.resolve import resolve_plan
from rehearsal.simulator.prediction.verdict import find_verdict
from rehearsal.simulator.profiles.profile import Profile
from rehearsal.simulator.timing.connection_and_host_limits import NCCL_DEFAULT_WINDOW
from rehearsal.simulator.timing.nccl.topology import nccl_generation
from rehearsal.units import Bytes, Seconds, format_quantity

_MIN_NOTED_RATIO = 1.02


class NcclAlgorithm(NamedTuple):
    """The all-reduce that NCCL_ALGO selects, if any, and comments on it and the step time.

    Fields:
        window: The NCCL_BUFFSIZE that the plan states or its step time needs; 0 for the default.
    """

    all_reduce: str = ""
    comments: tuple[str, ...] = ()
    window: Bytes = 0.0


def choose_nccl_algorithm(plan: ResolvedPlan, planned: str) -> NcclAlgorithm:
    """Return the all-reduce that the plan names or that shortens its step, and the job's time.

    Args:
        planned: The algorithm with which the user's plan is predicted.
    """

    def predict_time(algorithm: str, profile: Profile | None = None, window: Bytes = 0) -> Seconds:
        overrides = {ALGORITHM_KEY: algorithm}
        if window:
            overrides[WINDOW_KEY] = f"{window:.0f} B"
        return predict(plan.source.replace(overrides), profile=profile).step_time_s

    # Predict the job with the algorithms that it gets by default, and with those of the plan.
    default = LIBRARY_ALGORITHM if has_fixed_algorithms(plan.cluster) else FASTEST_ALGORITHM
    can_differ = planned not in UNNAMED_ALGORITHMS or has_unseen_links(plan.cluster)
    window = find_nccl_window(plan)
    candidates = _list_candidates(plan, planned)
    try:
        time = predict_time(default)
        planned_time = predict_time(planned) if can_differ and planned != default else time
    except RehearsalError:  # a job that is too large to simulate can still be launched
        return NcclAlgorithm(planned if planned in candidates else "", window=window)

    # Unless the plan names it, an algorithm must beat NCCL's own choice by a clear margin.
    all_reduce = ""
    to_beat = inf if planned in candidates else time / _MIN_NOTED_RATIO
    predict_with_window = partial(predict_time, default, None)
    for name in candidates:
        # The variable applies to every communicator, so TP's all-reduces lose NVLS.
        profile = replace(plan.profile, forced_all_reduce=name)
        with suppress(RehearsalError):  # some compression methods allow only a ring
            if (forced_time := predict_time(name, profile)) < to_beat:
                all_reduce = name
                time = to_beat = forced_time
                predict_with_window = partial(predict_time, name, profile)
    has_other_algorithms = max(time / planned_time, planned_time / time) > _MIN_NOTED_RATIO

    # On long RDMA links, NCCL's default buffers may be too small to reach that time.
    if assumes_wide_window(plan.source):
        window, time = find_needed_window(predict_with_window, time * _MIN_NOTED_RATIO, window)
        if window == NCCL_DEFAULT_WINDOW:
            window = 0.0

    comments = _describe_launch(plan, time, all_reduce, window)
    if has_other_algorithms:
        planned_text = format_quantity(planned_time, "s")
        comments.append(
            f"With the plan's algorithms, which this job does not run, it is {planned_text}."
        )
    return NcclAlgorithm(all_reduce, tuple(comments), window)


def _describe_launch(
    plan: ResolvedPlan, time: Seconds, all_reduce: str, window: Bytes
) -> list[str]:
    """Return the header comments on the step time, and on the NCCL settings that it needs."""
    launched = plan
    if find_nccl_window(plan) != window:
        size = f"{window or NCCL_DEFAULT_WINDOW:.0f} B"
        launched = resolve_plan(plan.source.replace({WINDOW_KEY: size}))
    runs_out_of_memory = find_verdict(launched) == "no"
    caveat = ", but the job is predicted to run out of memory" if runs_out_of_memory else ""
    comments = [f"Predicted step time: {format_quantity(time, 's')}{caveat}."]
    if all_reduce:
        nccl_algo = format_nccl_algo(all_reduce)
        comments.append(f"That time needs NCCL_ALGO={nccl_algo} (NCCL 2.24 or later).")
    if window:
        comments += describe_buffers(plan, window)
    return comments


def _list_candidates(plan: ResolvedPlan, planned: str) -> list[str]:
    """Return the plan's all-reduce if NCCL has it, and else NCCL's own if the job spans sites."""
    if planned == LIBRARY_ALGORITHM or nccl_generation(plan.built_cluster) is None:
        return []
    if planned in NCCL_ALL_REDUCES:
        return [planned]
    return [*NCCL_ALL_REDUCES] if has_several_sites(plan.cluster) else []
