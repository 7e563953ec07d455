"""Analytical properties of stale synchronous parallel (SSP) training."""

from functools import partial
from itertools import pairwise, repeat

import pytest

from rehearsal import Plan
from rehearsal.simulator.analyses.learning.learn import record_history

SYNC = "synchronization__"


def test_zero_staleness_bound_takes_as_long_as_synchronous_training(simulate_scheme):
    bounded = simulate_scheme("stale-synchronous", **{SYNC + "bound": 0})
    synchronous = simulate_scheme("backup-workers")
    assert bounded.step_time_s == pytest.approx(synchronous.step_time_s, rel=1e-3)
    assert bounded.run.all_staleness.max == 0


def test_large_staleness_bound_gives_higher_utilization_than_asynchronous_sgd(simulate_scheme):
    # Parameters are pulled less often, and pushes overlap the steps.
    link = {"cluster__network__link": "ethernet-10"}
    bounded = simulate_scheme("stale-synchronous", **link, **{SYNC + "bound": 8}).run
    assert bounded.compute_fraction > simulate_scheme("asynchronous", **link).run.compute_fraction
    assert bounded.all_staleness.max == 8
    received, sent = (
        sum(getattr(rates, field_name) for rates in bounded.worker_rates)
        for field_name in ("received_bytes_per_s", "sent_bytes_per_s")
    )
    assert received / sent == pytest.approx(1 / 9, rel=0.05)


def test_fast_workers_usually_lead_a_straggler_by_the_full_staleness_bound(simulate_scheme):
    straggler = {"cluster__stragglers": [{"nodes": [3], "slowdown": 2.0}]}
    result = simulate_scheme("stale-synchronous", **straggler, **{SYNC + "bound": 3}).run
    leads = result.staleness[0]
    assert max(leads) == 3
    assert leads.most_common(1)[0][0] == 3


@pytest.mark.parametrize("bound", [1, 3, 6])
def test_twice_as_fast_worker_first_blocks_after_twice_the_staleness_bound(bound):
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
    history = record_history(plan, num_batches=40, seed=0).history.events
    push_times = [event.time for event in history if event[1:3] == ("push", 0)]
    durations = [end - start for start, end in pairwise([0.0, *push_times])]
    assert next(n for n, time in enumerate(durations) if time > 1.5) == 2 * bound + 1


@pytest.mark.parametrize(("stall", "cost"), [(3.5, 0), (6.0, 2)])
def test_stalled_worker_delays_others_only_beyond_the_staleness_bound(
    simulate_with_step_times, stall, cost
):
    def step_times(initial_times):
        yield from initial_times
        yield from repeat(1.0)

    # The first two periods of five steps are warm-up.
    steady_workers = [partial(step_times, [])] * 8
    one_stalls = [*steady_workers[:-1], partial(step_times, [1.0] * 20 + [1.0 + stall])]
    baseline, stalled = (
        simulate_with_step_times("stale-synchronous", time_generators, **{SYNC + "bound": 4}).run
        for time_generators in (steady_workers, one_stalls)
    )
    rates, num_measured_steps = stalled.worker_rates[0], sum(stalled.staleness[0].values())
    wait_time = rates.wait_fraction * num_measured_steps / rates.steps_per_s
    assert wait_time == pytest.approx(cost, abs=0.1)
    assert baseline.worker_rates[0].wait_fraction == pytest.approx(0, abs=1e-3)


def test_larger_staleness_bound_absorbs_jitter_with_diminishing_returns(simulate_scheme):
    times = [
        simulate_scheme(
            "stale-synchronous", cluster__jitter=0.3, **{SYNC + "bound": bound}
        ).step_time_s
        for bound in (0, 1, 3)
    ]
    gains = [before - after for before, after in pairwise(times)]
    assert min(gains) > 0
    assert gains[0] > gains[1]
