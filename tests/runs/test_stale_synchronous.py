"""Bounded staleness: what follows from the algorithm."""

from functools import partial
from itertools import pairwise, repeat

import pytest

from rehearsal import Plan
from rehearsal.simulator.analyses.learning.learn import recorded

S = "synchronization__"


def test_without_a_lead_it_is_as_fast_as_synchronous_updates(run):
    bounded = run("stale-synchronous", **{S + "bound": 0})
    synchronous = run("backup-workers")
    assert bounded.step_time_s == pytest.approx(synchronous.step_time_s, rel=1e-3)
    assert bounded.run.all_staleness.max == 0


def test_with_a_long_lead_it_is_as_fast_as_asynchronous_updates(run):
    # Parameters are pulled more seldom, pushes go on beside the steps.
    bounded = run("stale-synchronous", **{S + "bound": 8}).run
    assert bounded.computing > run("asynchronous").run.computing
    assert bounded.all_staleness.max == 8
    received, sent = (
        sum(getattr(pace, way) for pace in bounded.paces) for way in ("received", "sent")
    )
    assert received / sent == pytest.approx(1 / 9, rel=0.05)


def test_fast_workers_are_mostly_as_far_ahead_as_they_may_be(run):
    slow = {"cluster__stragglers": [{"nodes": [3], "slowdown": 2.0}]}
    result = run("stale-synchronous", **slow, **{S + "bound": 3}).run
    leads = result.staleness[0]
    assert max(leads) == 3
    assert leads.most_common(1)[0][0] == 3


@pytest.mark.parametrize("bound", [1, 3, 6])
def test_a_worker_twice_as_fast_first_waits_after_twice_the_bound_and_one(bound):
    plan = Plan.from_mapping(
        {
            "model": {"family": "mlp", "widths": [8, 8]},
            "batch": {"global": 64, "micro": 32},
            "training": {"precision": "fp32", "optimizer": "sgd"},
            "device_step": {"time": "1 s"},
            "synchronization": {"scheme": "stale-synchronous", "bound": bound},
            "cluster": {
                "device": "k80",
                "nodes": 2,
                "network": {"link": "infiniband-hdr"},
                "stragglers": [{"nodes": [1], "slowdown": 2.0}],
            },
        }
    )
    history = recorded(plan, batches=40, seed=0).history.happenings
    ends = [each.time for each in history if each[1:3] == ("push", 0)]
    lasted = [then - since for since, then in pairwise([0.0, *ends])]
    assert next(n for n, time in enumerate(lasted) if time > 1.5) == 2 * bound + 1


@pytest.mark.parametrize(("stall", "cost"), [(3.5, 0), (6.0, 2)])
def test_one_stall_costs_others_what_is_longer_than_their_lead(timed, stall, cost):
    def times(first):
        yield from first
        yield from repeat(1.0)

    # Two periods of five steps are not counted yet.
    alike = [partial(times, [])] * 8
    one = [*alike[:-1], partial(times, [1.0] * 20 + [1.0 + stall])]
    even, stalled = (
        timed("stale-synchronous", each, **{S + "bound": 4}).run for each in (alike, one)
    )
    pace, counted = stalled.paces[0], sum(stalled.staleness[0].values())
    waited = pace.waiting * counted / pace.steps
    assert waited == pytest.approx(cost, abs=0.1)
    assert even.paces[0].waiting == pytest.approx(0, abs=1e-3)


def test_noise_costs_less_the_longer_the_lead_with_falling_gains(run):
    times = [
        run("stale-synchronous", cluster__jitter=0.3, **{S + "bound": s}).step_time_s
        for s in (0, 1, 3)
    ]
    gains = [before - after for before, after in pairwise(times)]
    assert min(gains) > 0
    assert gains[0] > gains[1]
