"""Invariants of plans with context and expert parallelism."""

from dataclasses import asdict

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from rehearsal.simulator.api import simulate
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.prediction.freeze import freeze_plan
from rehearsal.simulator.prediction.results.step_breakdown import compute_breakdown
from rehearsal.simulator.prediction.results.step_prediction import simulate_timeline
from rehearsal.simulator.prediction.step.job import build_job
from tests.samples.cp_ep_plans import MOE_KEYS, comm_totals, make_cp_ep_plan, random_cp_ep_plans
from tests.samples.small_plans import (
    build_job_on_hardware,
    rescale_quantities,
    small_plan_sections,
    step_time,
)

pytestmark = pytest.mark.usefixtures("without_nccl_model")

RTOL = 1e-9  # the sums are the same, in another order


@given(random_cp_ep_plans())
@settings(derandomize=True, deadline=None, max_examples=25)
def test_event_and_analytical_engines_give_the_same_op_end_times(plan):
    job = build_job(freeze_plan(plan))
    analytical, event = simulate_timeline(job, "analytical"), simulate_timeline(job, "event")
    for expected, actual in zip(analytical.spans, event.spans, strict=True):
        assert actual.end == pytest.approx(expected.end, rel=RTOL)


@given(random_cp_ep_plans(max_degree=2))
@settings(derandomize=True, deadline=None, max_examples=12)
def test_simulating_every_rank_keeps_step_time_breakdown_and_bytes(plan):
    folded, unfolded = build_job(freeze_plan(plan)), build_job(freeze_plan(plan), is_folded=False)
    assert len(unfolded.workload.sim_ranks) == plan.world_size
    folded_timeline, unfolded_timeline = (
        simulate_timeline(folded, "analytical"),
        simulate_timeline(unfolded, "analytical"),
    )
    assert unfolded_timeline.step_time == pytest.approx(folded_timeline.step_time, rel=RTOL)
    actual, expected = (
        asdict(compute_breakdown(unfolded_timeline)),
        asdict(compute_breakdown(folded_timeline)),
    )
    for components in (actual, expected):
        # During overlap, a late host and a late message are indistinguishable.
        components["exposed_communication_s"] += components.pop("host_s")
    for component, seconds in expected.items():
        assert actual[component] == pytest.approx(seconds, abs=RTOL * folded_timeline.step_time)
    assert comm_totals(plan) == comm_totals(plan, is_folded=False)


def twice_as_fast(record):
    """Return a cluster or calibration profile with all rates doubled and times halved."""
    return rescale_quantities(record, type(record), {"s": 0.5, "B": 1.0, "FLOP": 1.0, "W": 1.0})


@given(random_cp_ep_plans(max_degree=2))
@settings(derandomize=True, deadline=None, max_examples=20)
def test_every_rate_doubled_and_every_latency_halved_halves_the_step(plan):
    # Scaling by a power of two is exact.
    assert 2 * step_time(build_job_on_hardware(plan, twice_as_fast)) == step_time(
        build_job(freeze_plan(plan))
    )


@pytest.mark.parametrize(
    ("schedule", "chunks"),
    [
        ("gpipe", 1),
        ("1f1b", 1),
        ("interleaved", 2),
        ("zb-h1", 1),
        ("zb-h2", 1),
        ("zb-v", 2),
        ("zb-auto", 1),
        ("dualpipe", 2),
    ],
)
def test_cp_and_ep_volumes_do_not_depend_on_the_schedule(schedule, chunks):
    """Every schedule has four stages of one block each."""
    plan = make_cp_ep_plan(
        context=2,
        data=2,
        expert=2,
        pipeline=4 if chunks == 1 else 2,
        chunks=2 if schedule == "interleaved" else 1,
        schedule=schedule,
        layers=4,
        microbatches=4,
        experts=MOE_KEYS,
    )
    job = build_job(freeze_plan(plan))
    step_times = [simulate_timeline(job, engine).step_time for engine in ("analytical", "event")]
    assert step_times[1] == pytest.approx(step_times[0], rel=RTOL)
    no_pipeline = comm_totals(
        make_cp_ep_plan(context=2, data=2, expert=2, layers=4, microbatches=4, experts=MOE_KEYS)
    )
    for key in (("all-to-all", "expert"), ("neighbour-exchange", "context")):
        assert comm_totals(plan)[key] == no_pipeline[key]


@given(
    st.sampled_from([{"context": 4}, {"data": 2, "context": 2, "expert": 4}]),
    st.sampled_from(["ring", "all-gather"]),
    st.sampled_from(["analytical", "event"]),
)
@settings(derandomize=True, deadline=None, max_examples=8)
def test_star_topology_has_the_step_time_of_a_non_blocking_network(options, method, engine):
    plan = make_cp_ep_plan(per_node=1, method=method, experts=MOE_KEYS, hidden=512, **options)
    star = plan.replace({"cluster.network.topology": "star"})
    step_times = [simulate(variant, engine=engine).step_time_s for variant in (plan, star)]
    assert step_times[1] == pytest.approx(step_times[0], rel=RTOL)


@pytest.mark.parametrize("rotation", [1, 3])
def test_rotating_the_ring_order_keeps_the_step_time(rotation):
    plan = make_cp_ep_plan(per_node=1, context=2, data=2, expert=4, experts=MOE_KEYS)
    ring = plan.replace({"cluster.network.topology": "ring"})
    rotated = ring.replace({"synchronization.ring_order": [(n + rotation) % 4 for n in range(4)]})
    step_times = [simulate(variant, engine="event").step_time_s for variant in (ring, rotated)]
    assert step_times[1] == pytest.approx(step_times[0], rel=RTOL)


def test_context_and_expert_sizes_of_one_keep_the_step_time_and_bytes():
    base_sections = small_plan_sections(data=2, layers=2, microbatches=3)
    explicit_sections = small_plan_sections(data=2, layers=2, microbatches=3)
    explicit_sections["parallelism"] |= {
        "context": 1,
        "context_method": "all-gather",
        "context_balanced": False,
        "expert": 1,
    }
    base_plan, explicit_plan = (
        Plan.from_mapping(base_sections),
        Plan.from_mapping(explicit_sections),
    )
    assert comm_totals(base_plan) == comm_totals(explicit_plan)
    step_times = [
        simulate_timeline(build_job(freeze_plan(variant)), "analytical").step_time
        for variant in (base_plan, explicit_plan)
    ]
    assert step_times[0] == step_times[1]


def test_cp_or_expert_imbalance_lengthens_the_step():
    even, uneven = (
        simulate_timeline(build_job(freeze_plan(plan)), "analytical").step_time
        for plan in (
            make_cp_ep_plan(context=4, hidden=4096, length=8192, microbatches=1, per_node=4),
            make_cp_ep_plan(
                context=4, balanced=False, hidden=4096, length=8192, microbatches=1, per_node=4
            ),
        )
    )
    assert uneven > 1.05 * even
    step_times = [
        simulate_timeline(
            build_job(
                freeze_plan(
                    make_cp_ep_plan(
                        data=4,
                        expert=4,
                        imbalance=imbalance,
                        experts=MOE_KEYS,
                        hidden=4096,
                        length=4096,
                        microbatches=1,
                    )
                )
            ),
            "analytical",
        ).step_time
        for imbalance in (1.0, 1.5)
    ]
    assert step_times[1] > 1.02 * step_times[0]
