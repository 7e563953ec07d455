"""The bounds and shortcuts that let a search's queue skip most layouts."""

from collections import Counter
from itertools import islice, pairwise

import pytest

from rehearsal import Plan, simulate
from rehearsal.simulator.analyses.search import layout_estimator
from rehearsal.simulator.analyses.search.candidate_queue import CandidateQueue
from rehearsal.simulator.analyses.search.layout_estimator import LayoutEstimator, _count_sends
from rehearsal.simulator.analyses.search.layout_optimizer import _EXPLORATION_RATIO
from rehearsal.simulator.analyses.search.parallel_layout import LAYOUT_KEYS, Layout
from rehearsal.simulator.analyses.search.request import SearchRequest
from rehearsal.simulator.analyses.search.space import LayerLayout, SearchSpace
from rehearsal.simulator.planning.libraries.plan_defaults import check_library_support
from rehearsal.simulator.prediction.resolve import resolve_plan

GPU_MEMORY = 80e9
# An estimate leaves out the stages' waits for each other, but not the link that limits the step.
MIN_ESTIMATE_RATIO = 0.8


def make_space(model, library=None, link="infiniband-hdr", nodes=4, pinned=(), *, overrides=None):
    plan = Plan.from_mapping(
        {
            "model": {"name": model},
            "batch": {"global": 16 * nodes, "micro": 1},
            "training": {"library": library} if library else {},
            "cluster": {"device": "h100", "nodes": nodes, "gpus_per_node": 4},
        },
        {"cluster.network.link": link, **(overrides or {})},
    )
    request = SearchRequest(
        resolved=resolve_plan(plan),
        nodes=(nodes,),
        objective="time",
        pinned=frozenset(pinned),
        margin=0.0,
        limits={},
        library=library,
    )
    return SearchSpace(request, nodes)


def make_queue(space):
    return CandidateQueue(LayoutEstimator(space), GPU_MEMORY, Counter())


def iter_candidates(queue):
    while queue.lower_bound < float("inf"):
        if candidate := queue.advance():
            yield candidate


@pytest.mark.parametrize(
    ("model", "library", "link", "expert"),
    [
        ("llama3-8b", None, "ethernet-100", 1),  # a heavy head
        ("llama3-8b", "megatron-lm", "ethernet-100", 1),  # blocking sends
        ("gpt2-xl", None, "infiniband-hdr", 1),
        ("llama3-70b", None, "infiniband-hdr", 1),
        ("deepseek-v2-lite", None, "ethernet-100", 2),
        ("deepseek-v3", None, "infiniband-hdr", 2),
    ],
)
def test_the_bound_on_a_pipelines_time_is_below_and_near_its_estimate(model, library, link, expert):
    space = make_space(model, library, link)
    queue = make_queue(space)
    estimator, ratios = queue.estimator, []
    for layout in space.pipelines(LayerLayout(1, 1, expert, None, False, 1, "none")):
        for scheduled in space.schedules(layout):
            bound = estimator.bound_time(scheduled, has_sends=True)
            assert estimator.bound_time(scheduled) <= bound
            estimates = map(estimator.estimate_layout_pipeline, queue.stage_variants(scheduled))
            ratios += [bound / estimate.time for estimate in estimates]
    assert len(ratios) > 10
    assert max(ratios) <= 1.01  # unequal blocks differ in their share of communication, too
    assert sorted(ratios)[len(ratios) // 2] > 0.85


@pytest.mark.parametrize("pipeline", [16, 32])
def test_a_deep_pipeline_is_not_overestimated_for_its_overlapped_all_gathers(pipeline):
    # All ranks gather their first buckets at the same time, not one after the other.
    space = make_space("llama3-8b", "megatron-bridge", "ethernet-100", nodes=16)
    (layout,) = (
        each._replace(zero=1, shard=each.data)
        for each in space.pipelines(LayerLayout(1, 1, 1, None, False, 1, "none"))
        if (each.pipeline, each.order) == (pipeline, "tensor-pipeline-data")
    )
    plan = space.build_unvalidated_plan(layout).replace({})
    assert plan.parallelism.overlap_gather
    # Beyond this ratio, a search would not explore the layout even if it were the fastest.
    assert LayoutEstimator(space)(layout).time < _EXPLORATION_RATIO * simulate(plan).step_time_s


@pytest.mark.parametrize(
    ("nodes", "pipeline", "order", "schedule", "chunks"),
    [
        (4, 4, "tensor-data-pipeline", "interleaved", 4),  # one stage on each node
        (2, 2, "tensor-data-pipeline", "interleaved", 8),  # no node has two neighbours
        (4, 8, "tensor-data-pipeline", "interleaved", 4),  # two stages on each node
        (4, 8, "tensor-data-pipeline", "zb-v", 1),
        (2, 8, "tensor-data-pipeline", "zb-v", 1),  # a V crosses between two nodes only twice
        (4, 16, "tensor-pipeline-data", "interleaved", 2),
    ],
)
def test_a_pipeline_that_is_limited_by_its_nics_is_estimated_near_its_prediction(
    nodes, pipeline, order, schedule, chunks
):
    library = "megatron-bridge" if schedule == "interleaved" else None  # it overlaps its sends
    space = make_space("llama3-8b", library, "ethernet-10", nodes)
    data = 4 * nodes // pipeline
    layout = Layout(nodes, 1, pipeline, 1, data, 1, 1, schedule, chunks, order=order)
    plan = space.build_unvalidated_plan(layout).replace({})
    ratio = LayoutEstimator(space)(layout).time / simulate(plan).step_time_s
    assert MIN_ESTIMATE_RATIO < ratio < _EXPLORATION_RATIO


@pytest.mark.parametrize(
    ("topology", "min_ratio"), [("leaf-spine", MIN_ESTIMATE_RATIO), ("ring", 0), ("full", 0)]
)
def test_a_pipeline_shares_its_nics_only_behind_switches(topology, min_ratio):
    overrides = {"cluster.network.topology": topology}
    space = make_space("llama3-8b", "megatron-bridge", "ethernet-10", overrides=overrides)
    layout = Layout(4, 1, 4, 1, 4, 1, 1, "interleaved", 4)
    plan = space.build_unvalidated_plan(layout).replace(overrides)
    ratio = LayoutEstimator(space)(layout).time / simulate(plan).step_time_s
    assert min_ratio < ratio < _EXPLORATION_RATIO


@pytest.mark.parametrize(
    ("schedule", "chunks"), [("1f1b", 1), ("interleaved", 2), ("zb-v", 1), ("dualpipe-v", 1)]
)
def test_a_pipeline_over_two_sites_is_estimated_near_its_prediction(schedule, chunks):
    library = "megatron-bridge" if schedule == "interleaved" else None
    sites = {"count": 2, "bandwidth": "2 Gbit/s", "latency": "1 ms"}
    space = make_space("llama3-8b", library, overrides={"cluster.sites": sites})
    layout = Layout(4, 1, 4, 1, 4, 1, 1, schedule, chunks, site_axis="pipeline")
    plan = space.build_unvalidated_plan(layout).replace({})
    ratio = LayoutEstimator(space)(layout).time / simulate(plan).step_time_s
    assert MIN_ESTIMATE_RATIO < ratio < _EXPLORATION_RATIO


@pytest.mark.parametrize(
    ("schedule", "chunks", "num_parts", "per_part", "per_link"),
    [
        ("1f1b", 1, 1, 0, 0),
        ("1f1b", 1, 4, 2, 1),
        ("interleaved", 3, 2, 5, 5),  # the wrap-around shares the only link
        ("interleaved", 3, 4, 6, 3),
        ("zb-v", 2, 2, 2, 2),
        ("dualpipe", 2, 2, 1, 1),
        ("dualpipe", 2, 4, 2, 1),
    ],
)
def test_sends_follow_a_microbatch_through_the_schedule(
    schedule, chunks, num_parts, per_part, per_link
):
    assert _count_sends(schedule, 8, chunks, num_parts) == (per_part, per_link)


def test_the_queue_yields_the_same_layouts_without_its_bounds(monkeypatch):
    def list_times():
        queue = make_queue(make_space("llama3-8b", "megatron-lm", pinned=("context", "micro")))
        return [estimate.time for _, estimate in islice(iter_candidates(queue), 30)]

    times = list_times()
    assert all(earlier <= 1.001 * later for earlier, later in pairwise(times))
    bound = layout_estimator.bound_pipeline_time
    monkeypatch.setattr(layout_estimator, "bound_pipeline_time", lambda *args: bound(*args) / 2)
    assert times == pytest.approx(list_times(), rel=1e-3)


@pytest.mark.parametrize("library", ["deepspeed", "megatron-lm", "torchtitan"])
def test_asking_about_some_keys_agrees_with_the_full_check_of_a_library(library):
    space = make_space("llama3-8b", library)
    (base, *_) = space.pipelines(LayerLayout(1, 1, 1, None, False, 1, "none"))
    changes = [
        {"pipeline": 2, "data": 8, "schedule": "zb-h1"},
        {"pipeline": 2, "data": 8, "zero": 3, "shard": 8, "stages": (15, 17)},
        {"context": 16, "data": 1, "context_method": "ulysses", "recompute": "operators"},
        {"tensor": 2, "data": 8, "zero": 1, "shard": 2, "recompute": "selective"},
    ]
    answers = set()
    for layout in (base._replace(**values) for values in changes):
        issues = check_library_support(space.build_unvalidated_plan(layout))
        for field, key in LAYOUT_KEYS.items():
            answers.add(is_supported := space.supports(layout, (field,)))
            assert is_supported == all(issue.key != key for issue in issues), (layout, field)
    assert answers == {True, False}
