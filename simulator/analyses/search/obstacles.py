"""Find out why a search has no layout, and with which changes it would have one."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from math import inf
from operator import attrgetter
from typing import Any

from rehearsal.simulator.analyses.search.candidate_queue import find_leanest_layout
from rehearsal.simulator.analyses.search.layout_evaluation import step_time
from rehearsal.simulator.analyses.search.layout_search import Prober
from rehearsal.simulator.analyses.search.parallel_layout import (
    LAYOUT_KEYS,
    layout_overrides,
)
from rehearsal.simulator.analyses.search.saver_search import MIN_SAVER_GAIN
from rehearsal.simulator.analyses.search.search_data import Obstacle, is_short_of_memory
from rehearsal.simulator.analyses.search.search_result import Search
from rehearsal.simulator.errors import RehearsalError
from rehearsal.simulator.key_aliases import shortest_name
from rehearsal.simulator.memory.breakdown import LOADING
from rehearsal.simulator.planning.import_guesses import FAST_ETHERNET, LINK_KEY
from rehearsal.simulator.planning.libraries.plan_defaults import check_library_support
from rehearsal.simulator.planning.libraries.registry import LIBRARIES
from rehearsal.simulator.planning.variants import BATCH_KEY
from rehearsal.simulator.prediction.launch_failures import list_kernel_failures
from rehearsal.simulator.prediction.oom_remedies import (
    Remedy,
    find_same_job_remedies,
    iter_remedies,
)
from rehearsal.simulator.prediction.predict import predict
from rehearsal.simulator.prediction.results.prediction import Prediction, is_out_of_memory
from rehearsal.simulator.prediction.sweeping.point_evaluation import describe_error
from rehearsal.simulator.prediction.sweeping.points import SweepPoint
from rehearsal.units import format_memory

_MAX_NODE_DOUBLINGS = 5
_ANY_LIBRARY = "--any-library"
_BATCH_CAUSE = "batch does not divide"


def explain_failure(search: Search, prober: Prober) -> Search:
    """Give a search without a layout its obstacle and remedies, on its largest node count."""
    if search.ranked or search.closest or not search.is_complete:
        return search
    nodes = prober.options.nodes and search.request.nodes[-1:]
    options = replace(prober.options, objective="time", within={}, nodes=nodes)
    try:
        obstacles = _list_obstacles(search, prober._replace(options=options))
    except KeyboardInterrupt:
        return replace(search, is_interrupted=True)
    return replace(search, obstacles=tuple(obstacles))


def _list_obstacles(search: Search, prober: Prober) -> list[Obstacle]:
    """Return the obstacle with each remedy, the least intrusive first, or else without one."""
    request = search.request
    plan = search.request.plan
    own = search.own
    num_gpus = request.nodes[-1] * plan.cluster.gpus_per_node
    batch = plan.batch.global_

    # The cause shows in the predictions of the leanest layout, and of the plan's own.
    lean = None if plan.rollout else find_leanest_layout(request)
    layouts = [layout_overrides(plan, lean)] if lean else []
    has_own = own.measures is not None and own.devices == num_gpus
    if has_own:
        layouts.append({})
    try:
        results = [predict(plan.replace(overrides)) for overrides in layouts]
    except RehearsalError as error:
        return [Obstacle("invalid", describe_error(error))]
    obstacle = _find_cause(search, results)

    # OOM advice is the first remedy if it keeps the training as it is, and otherwise the last.
    advice = next(_iter_advice(obstacle, results, prober), None)
    if has_own:
        advice = _find_faster_advice(obstacle, advice, results[-1], search, prober) or advice
    first = last = None
    if advice and advice.flags:
        first = advice
    else:
        last = advice
    # A batch that does not divide is the cause if rounding it helps, or if no layout was valid.
    if batch % num_gpus and not first:
        change = {BATCH_KEY: max(round(batch / num_gpus), 1) * num_gpus}
        if (point := _find_fit(prober, change)) or not (results or search.left_out):
            reason = f"{batch:,} samples do not divide among {num_gpus:,} GPUs"
            figures = {"global_batch": batch, "devices": num_gpus}
            obstacle = Obstacle(_BATCH_CAUSE, reason, figures)
            first = obstacle._replace(change=change, point=point)
    candidates = (first, *_iter_relaxations(obstacle, search, prober), last)
    remedies = [candidate for candidate in candidates if candidate and candidate.point]
    return _blame_library(remedies, search, prober) or [obstacle]


def _blame_library(remedies: list[Obstacle], search: Search, prober: Prober) -> list[Obstacle]:
    """If only the library rules out a layout, say what it lacks, and try its later release."""
    unrestricted = next((each for each in remedies if each.option == _ANY_LIBRARY), None)
    if not (unrestricted and unrestricted.point and unrestricted.point.plan):
        return remedies
    issues = check_library_support(unrestricted.point.plan)
    if not (issues and search.request.library):
        return remedies
    if unrestricted.cause == _BATCH_CAUSE:
        problems = "; ".join(dict.fromkeys(issue.problem for issue in issues))
        reason = f"{unrestricted.reason} in any layout that the library can launch: {problems}"
        remedies = [each._replace(cause="library", reason=reason) for each in remedies]
    successor = LIBRARIES[search.request.library].successor
    change = {"training.library": successor.name} if successor else {}
    if remedies[0].flags or not (change and (point := _find_fit(prober, change))):
        return remedies
    cause, reason, figures, *_ = remedies[0]
    return [Obstacle(cause, reason, figures, point, change, keeps_job=True), *remedies]


def _find_cause(search: Search, results: Sequence[Prediction]) -> Obstacle:
    """Tell the obstacle from the prediction of the leanest layout, or else of the user's."""
    request = search.request
    if issues := list_kernel_failures(request.resolved):
        return Obstacle("invalid", issues[0].format())
    for result in results:
        if request.library and (issues := check_library_support(result.plan)):
            return Obstacle("library", issues[0].problem)
        peak = result.memory_peak_bytes
        capacity = result.memory_device.memory
        cause = "memory" if is_out_of_memory(result) else "near OOM"
        subject = "loading takes" if result.memory_when == LOADING else "the lowest peak is"
        reason = f"{subject} {format_memory(peak)} of {format_memory(capacity)}"
        figures = {"memory_peak_bytes": peak, "memory_capacity_bytes": capacity}
        return Obstacle(cause, reason, figures)
    if is_short_of_memory(search):
        return Obstacle("memory", "all run out of memory")
    if request.library and find_leanest_layout(replace(request, library=None)):
        return Obstacle("library", f"{request.launcher} can launch none with these settings")
    return Obstacle("invalid", "none is valid with these settings")


def _iter_advice(
    obstacle: Obstacle, results: Sequence[Prediction], prober: Prober
) -> Iterator[Obstacle]:
    """Yield the options that the reports of some layouts advise, with the best layout for them."""
    for remedy in (remedy for result in results for remedy in iter_remedies(result)):
        flags = _list_flags(remedy)
        if flags and (point := _find_fit(prober, flags) or _find_fit(prober, flags, margin=0.0)):
            yield obstacle._replace(
                point=point, change=flags, keeps_job=not remedy.changes_training
            )


def _find_faster_advice(
    obstacle: Obstacle, known: Obstacle | None, own: Prediction, search: Search, prober: Prober
) -> Obstacle | None:
    """Return the fastest safe advice for the user's own layout, if it beats the `known` remedy."""
    max_time = inf
    if known and known.point and known.flags and "training.library" not in known.flags:
        max_time = step_time(known.point) / MIN_SAVER_GAIN
    for remedy in sorted(find_same_job_remedies(own), key=attrgetter("step_time_ratio")):
        flags = _list_flags(remedy)
        is_allowed = remedy.fits == "yes" and search.request.kept_savers.isdisjoint(flags)
        if not (flags and is_allowed and remedy.step_time_ratio * own.step_time_s < max_time):
            continue
        point = _find_fit(prober, flags)
        if point and step_time(point) < max_time:
            return obstacle._replace(point=point, change=flags, keeps_job=True)
    return None


def _list_flags(remedy: Remedy) -> dict[str, Any]:
    """Return the part of a remedy that is not its layout, which a search chooses anew."""
    return {key: value for key, value in remedy.change.items() if key not in LAYOUT_KEYS.values()}


def _iter_relaxations(obstacle: Obstacle, search: Search, prober: Prober) -> Iterator[Obstacle]:
    """Lift each constraint of the request in turn, and then add nodes."""
    request = search.request
    keep = prober.options.keep

    def relax(name: str, option: str, change: Mapping[str, Any], **options: Any) -> Obstacle:
        point = _find_fit(prober, change, is_rough=True, **options)
        return obstacle._replace(point=point, change=change, relaxation=name, option=option)

    if replace(request, margin=0.0).safe_memory_limit > request.safe_memory_limit:
        yield relax("--margin 0", "--margin 0", {}, margin=0.0)
    if request.library:
        yield relax(_ANY_LIBRARY, _ANY_LIBRARY, {}, any_library=True)
    for key in keep:
        yield relax(f"any {shortest_name(key)}", "", {}, keep=[*{*keep} - {key}])
    cluster = request.plan.cluster
    if cluster.is_partial_node:
        whole_node = relax(f"all {cluster.node_size} GPUs of the node", "--nodes 1", {}, nodes=[1])
        if whole_node.point:
            yield whole_node
            return
    has_network = cluster.network or request.resolved.built_cluster.device.network
    link = {} if has_network else {LINK_KEY: FAST_ETHERNET}
    for nodes in (request.nodes[-1] * 2**n for n in range(1, _MAX_NODE_DOUBLINGS + 1)):
        name = " on ".join([f"{nodes:,} nodes", *link.values()])
        more_nodes = relax(name, f"--nodes {nodes}", link, nodes=[nodes])
        if more_nodes.point:
            yield more_nodes
            return


def _find_fit(prober: Prober, changes: Mapping[str, Any], **options: Any) -> SweepPoint | None:
    """Return the best layout after some changes; without a margin, it may be close to OOM."""
    search = prober.search(changes, **options)
    if not search:
        return None
    points = list(search.ranked)
    if "margin" in options:
        points += search.risky
    return next(iter(points), None)
