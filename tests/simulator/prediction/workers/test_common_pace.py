"""Workers whose lead is bounded all run at the pace of the slowest, however many they are."""

import pytest

from rehearsal import simulate
from tests.samples.scheme_plans import make_scheme_plan


@pytest.mark.parametrize("name", ["gossip", "sgp", "function-gossip"])
def test_one_slow_worker_holds_back_a_long_ring_like_a_short_one(name):
    short, long = (simulate(make_scheme_plan(name, size, slowdown=2)) for size in (8, 128))
    assert long.step_time_s == pytest.approx(short.step_time_s, rel=0.01)
    assert long.run.wait_fraction > 0.4


@pytest.mark.parametrize("jitter", [0, 0.02])
def test_no_staleness_bound_hides_a_worker_that_is_always_slow(jitter):
    plan = make_scheme_plan("stale-synchronous", 8, slowdown=1.05, bound=64, jitter=jitter)
    result = simulate(plan)
    slow_step = 1.05 * result.run.step_time_s
    assert result.step_time_s == pytest.approx(slow_step, rel=0.005)


def swap_in_pairs(w):
    for _ in w.rounds():
        yield w.step()
        w.send(w.params, w.rank ^ 1)
        w.params = (w.params + (yield w.recv(w.rank ^ 1))) / 2


def test_a_slow_worker_holds_back_only_those_that_its_messages_reach():
    run = simulate(make_scheme_plan("gossip", slowdown=2, scheme=swap_in_pairs)).run
    first, second, third, slow = (rates.steps_per_s for rates in run.worker_rates)
    assert (first, third) == pytest.approx((second, slow))
    assert first > 1.5 * slow


def test_no_staleness_bound_lets_a_worker_step_faster_than_it_can_push():
    plan = make_scheme_plan("stale-synchronous", 32, bound=16, link="ethernet-1")
    result = simulate(plan)
    push_bytes = 31 / 32 * 4 * plan.build_model().parameters
    assert result.step_time_s > push_bytes / result.cluster.network.bandwidth
