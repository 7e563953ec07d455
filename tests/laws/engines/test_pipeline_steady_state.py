"""Extrapolating a pipeline's steady state equals simulating every micro-batch."""

import pickle
from dataclasses import astuple, replace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from rehearsal.simulator.api import simulate
from rehearsal.simulator.memory.peak import find_peak
from rehearsal.simulator.prediction.freeze import freeze_plan
from rehearsal.simulator.prediction.results.step_prediction import simulate_job, simulate_timeline
from rehearsal.simulator.prediction.step import steady_state
from rehearsal.simulator.prediction.step.job import build_job, lower_and_time
from rehearsal.simulator.prediction.step.partitioning import schedule_plan
from rehearsal.simulator.prediction.sweeping.methods import predict_metrics
from rehearsal.simulator.primitives.schedules.registry import SCHEDULES
from tests.samples.small_plans import make_small_plan, profile_with_slowdown, random_plans

RTOL = 1e-9  # rounds are multiplied instead of summed
PERIODIC_SCHEDULES = [name for name, spec in SCHEDULES.items() if spec.steady_state]


@st.composite
def random_many_microbatch_plans(draw):
    """Draw `(plan, overlap slowdown)` for a small model with many micro-batches."""
    base_plan = draw(random_plans())
    pipeline = base_plan.parallelism.pipeline
    schedule_names = PERIODIC_SCHEDULES if pipeline > 1 else ["1f1b"]
    if pipeline % 2:
        schedule_names = [
            schedule_name for schedule_name in schedule_names if schedule_name != "dualpipe"
        ]
    schedule_name = draw(st.sampled_from(schedule_names))
    chunks = SCHEDULES[schedule_name].num_chunks or draw(st.integers(2, 3))
    round_size = SCHEDULES[schedule_name].steady_state(pipeline).period
    num_microbatches = round_size * draw(
        st.integers(30, 60) if round_size < 3 else st.integers(10, 20)
    )
    stages = pipeline * chunks
    changes = {
        "parallelism.schedule": schedule_name,
        "parallelism.virtual_stages": chunks if schedule_name == "interleaved" else 1,
        "model.layers": stages * draw(st.integers(1, 2)),
        "batch.global": base_plan.batch.micro * base_plan.parallelism.data * num_microbatches,
    }
    return base_plan.replace(changes), draw(st.sampled_from([0.0, 0.2]))


@given(random_many_microbatch_plans())
@settings(derandomize=True, deadline=None, max_examples=40)
def test_extrapolated_step_time_equals_the_full_simulation(case):
    long_plan, slowdown = case
    scheduled_plan = schedule_plan(
        freeze_plan(long_plan, profile_with_slowdown(long_plan, slowdown))
    )
    full = simulate_timeline(lower_and_time(scheduled_plan), "analytical").step_time
    assert steady_state.analytical_step_time(scheduled_plan) == pytest.approx(full, rel=RTOL)


@given(random_many_microbatch_plans())
@settings(derandomize=True, deadline=None, max_examples=10)
def test_extrapolated_breakdown_and_memory_equal_the_full_simulation(case):
    long_plan, _ = case
    extrapolated = predict_metrics(freeze_plan(long_plan), "event", has_uncertainty=True)
    full = simulate(long_plan)
    assert extrapolated.memory_peak_bytes == full.memory_peak_bytes
    assert extrapolated.interval_s == pytest.approx(full.interval_s, rel=RTOL)
    expected_breakdown = pytest.approx(astuple(full.breakdown), abs=RTOL * full.step_time_s)
    assert astuple(extrapolated.breakdown) == expected_breakdown


@pytest.mark.parametrize("name", PERIODIC_SCHEDULES)
def test_number_of_simulated_passes_is_independent_of_the_microbatch_count(name, monkeypatch):
    round_size = SCHEDULES[name].steady_state(4).period
    options = {"layers": 8} | ({"chunks": 2} if name == "interleaved" else {})
    pass_counts = []

    def count_passes(scheduled_plan, **options):
        pass_counts[-1] += len(scheduled_plan.schedule[0])
        return lower_and_time(scheduled_plan, **options)

    monkeypatch.setattr(steady_state, "lower_and_time", count_passes)
    for rounds in (200, 2000):
        pass_counts.append(0)
        long_plan = make_small_plan(
            pipeline=4, schedule=name, microbatches=round_size * rounds, **options
        )
        steady_state.analytical_step_time(schedule_plan(freeze_plan(long_plan)))
    assert pass_counts[0] == pass_counts[1] > 0


@pytest.mark.parametrize("zero", [0, 2, 3])
@pytest.mark.parametrize("name", PERIODIC_SCHEDULES)
def test_step_with_few_microbatches_has_the_same_peak_memory_on_every_rank(name, zero):
    """`find_step_peak` relies on this when it rechecks only the rank with the highest peak."""
    options = {"chunks": 2} if name == "interleaved" else {}
    long_plan = make_small_plan(
        pipeline=4, data=2, schedule=name, microbatches=40, layers=8, **options
    )
    full_step = schedule_plan(freeze_plan(long_plan.replace({"parallelism.zero": zero})))
    _, short_step, _ = next(steady_state.iter_short_steps(full_step))
    for rank in range(4):
        assert (
            find_peak(short_step, ranks=(rank,)).breakdown
            == find_peak(full_step, ranks=(rank,)).breakdown
        )


@given(random_many_microbatch_plans(), st.booleans(), st.integers(0, 2))
@settings(derandomize=True, deadline=None, max_examples=40)
def test_peak_memory_search_that_skips_ranks_equals_checking_every_rank(case, overlap_passes, zero):
    long_plan = case[0].replace({"parallelism.zero": zero})
    if long_plan.parallelism.schedule == "interleaved":
        full = schedule_plan(
            freeze_plan(long_plan.replace({"parallelism.overlap_passes": overlap_passes}))
        )
    else:
        full = schedule_plan(freeze_plan(long_plan.replace({"parallelism.schedule": "1f1b"})))
    every_rank = tuple(range(long_plan.parallelism.pipeline))
    assert find_peak(full) == find_peak(full, ranks=every_rank)


@pytest.mark.parametrize("microbatches", [2, 40])
def test_result_can_be_pickled_after_its_lazy_fields_are_read(microbatches):
    result = simulate(make_small_plan(pipeline=2, data=2, microbatches=microbatches))
    before = result.to_json()
    assert pickle.loads(pickle.dumps(result)).to_json() == before


@pytest.mark.parametrize("microbatches", [2, 40])
def test_lazy_job_and_timeline_can_be_copied(microbatches):
    result = simulate(make_small_plan(pipeline=2, data=2, microbatches=microbatches))
    assert replace(result.job).workload is result.job.workload
    for timeline in (replace(result.timeline), pickle.loads(pickle.dumps(result.timeline))):
        assert timeline.activity == result.timeline.activity


def test_interleaved_step_of_six_rounds_is_extrapolated_exactly_from_three():
    six_rounds = make_small_plan(
        pipeline=4, schedule="interleaved", microbatches=24, layers=16, chunks=4
    )
    extrapolated = simulate(six_rounds)
    assert extrapolated.rounds.num_extra_rounds == 4  # beyond the shorter step's two rounds
    full = simulate_job(build_job(freeze_plan(six_rounds)), "event", 0)
    assert extrapolated.step_time_s == pytest.approx(full.step_time_s, rel=RTOL)
    assert extrapolated.memory_peak_bytes == full.memory_peak_bytes
    expected_breakdown = pytest.approx(astuple(full.breakdown), abs=RTOL * full.step_time_s)
    assert astuple(extrapolated.breakdown) == expected_breakdown


@pytest.mark.parametrize(
    ("schedule", "rounds", "multipath"), [("1f1b", 24, "split"), ("interleaved", 12, "hashed")]
)
def test_extrapolation_is_exact_with_shared_links(schedule, rounds, multipath):
    options = {"layers": 8, "chunks": 2} if schedule == "interleaved" else {"layers": 4}
    round_size = SCHEDULES[schedule].steady_state(4).period
    long_plan = make_small_plan(
        pipeline=4, data=4, schedule=schedule, microbatches=round_size * rounds, **options
    )
    long_plan = long_plan.replace(
        {
            "cluster.nodes": 16,
            "cluster.gpus_per_node": 1,
            "cluster.network.topology": "leaf-spine",
            "cluster.network.leaves": 4,
            "cluster.network.spines": 2,
            "cluster.network.multipath": multipath,
        }
    )
    extrapolated = simulate(long_plan, seed=3)
    full = simulate_job(build_job(freeze_plan(long_plan), seed=3), "event", 3)
    assert extrapolated.rounds.num_extra_rounds > 0
    assert extrapolated.step_time_s == pytest.approx(full.step_time_s, rel=RTOL)
    assert extrapolated.link_bytes == pytest.approx(full.link_bytes, rel=RTOL)
    expected_breakdown = pytest.approx(astuple(full.breakdown), abs=RTOL * full.step_time_s)
    assert astuple(extrapolated.breakdown) == expected_breakdown
    assert extrapolated.timeline.spans[-1].end == pytest.approx(full.timeline.spans[-1].end)
