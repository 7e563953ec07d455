"""The time of many micro-batches, from a few, is that of all of them run."""

import pickle
from dataclasses import astuple

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from rehearsal.simulator.api import simulate
from rehearsal.simulator.prediction.memory.peak import peak
from rehearsal.simulator.prediction.results.of_step import run, simulate_job
from rehearsal.simulator.prediction.step import steady
from rehearsal.simulator.prediction.step.job import arrange, prepare, priced
from rehearsal.simulator.prediction.sweeping.measuring import measured
from rehearsal.simulator.primitives.schedules.table import SCHEDULES
from tests.laws.small_plans import plan, plans, slowed_profile

ROUNDING = 1e-9  # rounds added up, instead of one after the other
REPEATED = [name for name, each in SCHEDULES.items() if each.rounds]


@st.composite
def long_steps(draw):
    """Small plans with many rounds of micro-batches, and how much messages slow."""
    small = draw(plans())
    pipeline = small.parallelism.pipeline
    names = REPEATED if pipeline > 1 else ["1f1b"]
    if pipeline % 2:
        names = [name for name in names if name != "dualpipe"]
    name = draw(st.sampled_from(names))
    chunks = SCHEDULES[name].chunks or draw(st.integers(2, 3))
    size, _ = SCHEDULES[name].rounds(pipeline)
    count = size * draw(st.integers(30, 60) if size < 3 else st.integers(10, 20))
    stages = pipeline * chunks
    changes = {
        "parallelism.schedule": name,
        "parallelism.virtual_stages": chunks if name == "interleaved" else 1,
        "model.layers": stages * draw(st.integers(1, 2)),
        "batch.global": small.batch.micro * small.parallelism.data * count,
    }
    return small.replace(changes), draw(st.sampled_from([0.0, 0.2]))


@given(long_steps())
@settings(derandomize=True, deadline=None, max_examples=40)
def test_a_long_step_takes_as_long_as_all_its_rounds(one):
    long, slowdown = one
    base = arrange(long, slowed_profile(long, slowdown))
    whole = run(priced(base), "analytical").step_time
    assert steady.analytical_step_time(base) == pytest.approx(whole, rel=ROUNDING)


@given(long_steps())
@settings(derandomize=True, deadline=None, max_examples=10)
def test_its_parts_and_memory_are_those_of_all_its_rounds(one):
    long, _ = one
    few, whole = measured(long, "event"), simulate(long)
    assert few.memory_peak_bytes == whole.memory_peak_bytes
    assert few.interval_s == pytest.approx(whole.interval_s, rel=ROUNDING)
    parts = pytest.approx(astuple(whole.breakdown), abs=ROUNDING * whole.step_time_s)
    assert astuple(few.breakdown) == parts


@pytest.mark.parametrize("name", REPEATED)
def test_no_more_rounds_are_run_for_a_longer_step(name, monkeypatch):
    size, _ = SCHEDULES[name].rounds(4)
    chunks = {"layers": 8} | ({"chunks": 2} if name == "interleaved" else {})
    passes = []

    def count(base, **options):
        passes[-1] += len(base.rows[0])
        return priced(base, **options)

    monkeypatch.setattr(steady, "priced", count)
    for rounds in (200, 2000):
        passes.append(0)
        long = plan(pipeline=4, schedule=name, microbatches=size * rounds, **chunks)
        steady.analytical_step_time(arrange(long))
    assert passes[0] == passes[1] > 0


@pytest.mark.parametrize("zero", [0, 2, 3])
@pytest.mark.parametrize("name", REPEATED)
def test_the_shortest_step_has_the_peak_memory_of_every_rank(name, zero):
    """Only the fullest rank is checked with a round less, which relies on this."""
    chunks = {"chunks": 2} if name == "interleaved" else {}
    long = plan(pipeline=4, data=2, schedule=name, microbatches=40, layers=8, **chunks)
    whole = arrange(long.replace({"parallelism.zero": zero}))
    _, short, _ = next(steady.short_steps(whole))
    for rank in range(4):
        assert peak(short, ranks=(rank,)).parts == peak(whole, ranks=(rank,)).parts


@given(long_steps(), st.booleans(), st.integers(0, 2))
@settings(derandomize=True, deadline=None, max_examples=40)
def test_no_rank_that_memory_skips_is_the_fullest(one, has_pairs, zero):
    long = one[0].replace({"parallelism.zero": zero})
    if long.parallelism.schedule == "interleaved":
        whole = arrange(long.replace({"parallelism.overlap_passes": has_pairs}))
    else:
        whole = arrange(long.replace({"parallelism.schedule": "1f1b"}))
    every_rank = tuple(range(long.parallelism.pipeline))
    assert peak(whole) == peak(whole, ranks=every_rank)


@pytest.mark.parametrize("microbatches", [2, 40])
def test_a_result_that_was_read_can_be_pickled(microbatches):
    result = simulate(plan(pipeline=2, data=2, microbatches=microbatches))
    before = result.to_json()
    assert pickle.loads(pickle.dumps(result)).to_json() == before


def test_three_of_six_interleaved_rounds_say_all():
    six = plan(pipeline=4, schedule="interleaved", microbatches=24, layers=16, chunks=4)
    few = simulate(six)
    assert few.rounds.rest == 4  # beyond the two of the shorter of two steps
    whole = simulate_job(prepare(six), "event", 0)
    assert few.step_time_s == pytest.approx(whole.step_time_s, rel=ROUNDING)
    assert few.memory_peak_bytes == whole.memory_peak_bytes
    parts = pytest.approx(astuple(whole.breakdown), abs=ROUNDING * whole.step_time_s)
    assert astuple(few.breakdown) == parts


@pytest.mark.parametrize(
    ("schedule", "rounds", "multipath"), [("1f1b", 24, "split"), ("interleaved", 12, "hashed")]
)
def test_rounds_that_share_links_take_as_long_as_all_of_them(schedule, rounds, multipath):
    chunks = {"layers": 8, "chunks": 2} if schedule == "interleaved" else {"layers": 4}
    size, _ = SCHEDULES[schedule].rounds(4)
    long = plan(pipeline=4, data=4, schedule=schedule, microbatches=size * rounds, **chunks)
    long = long.replace(
        {
            "cluster.nodes": 16,
            "cluster.devices_per_node": 1,
            "cluster.network.topology": "leaf-spine",
            "cluster.network.leaves": 4,
            "cluster.network.spines": 2,
            "cluster.network.multipath": multipath,
        }
    )
    few = simulate(long, seed=3)
    whole = simulate_job(prepare(long, seed=3), "event", 3)
    assert few.rounds.rest > 0
    assert few.step_time_s == pytest.approx(whole.step_time_s, rel=ROUNDING)
    assert few.link_bytes == pytest.approx(whole.link_bytes, rel=ROUNDING)
    parts = pytest.approx(astuple(whole.breakdown), abs=ROUNDING * whole.step_time_s)
    assert astuple(few.breakdown) == parts
    assert few.timeline.spans[-1].end == pytest.approx(whole.timeline.spans[-1].end)
