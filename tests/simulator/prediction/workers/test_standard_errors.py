"""A periodic run ends early, and the standard error covers noise, chaos and lockstep."""

from collections import Counter
from itertools import accumulate
from math import sqrt
from random import Random
from statistics import fmean, stdev

import pytest

from rehearsal import Plan, scale, simulate
from rehearsal.simulator.prediction.freeze import freeze_plan
from rehearsal.simulator.prediction.workers.cycle_log import CycleLog
from rehearsal.simulator.prediction.workers.standard_error import run_replicates
from rehearsal.simulator.prediction.workers.worker_simulation import WorkerSimulation

SYNC, NETWORK = "synchronization__", "cluster__network__"
SLOW_RING = {NETWORK + "topology": "ring", NETWORK + "bandwidth": "2 Gbit/s"}
ONE_SERVER = {SYNC + "servers": 1, SYNC + "dedicated_servers": True}
PERIODIC_RUNS = [
    ("all-reduce", {"cluster__stragglers": [{"nodes": [0], "slowdown": 1.5}]}),
    ("gossip", SLOW_RING),
    ("gossip", {**SLOW_RING, SYNC + "exchange": "sgp", SYNC + "neighbors": "exponential"}),
    ("elastic-averaging", {**SLOW_RING, SYNC + "centre": "neighbors", SYNC + "period": 2}),
    ("asynchronous", {SYNC + "softsync": 4}),
]


def standard_error(result):
    return run_replicates(freeze_plan(result.plan), result.step_time_s).standard_error_s


def mean_staleness(result):
    histogram = sum(result.run.staleness, Counter())
    return fmean(histogram.keys(), histogram.values())


def log_cycles(*cycle_times_by_worker):
    log = CycleLog(len(cycle_times_by_worker))
    for worker, cycle_times in enumerate(cycle_times_by_worker):
        for steps, time in enumerate(accumulate(cycle_times, initial=0.0)):
            log.add(worker, time, steps)
    return log


@pytest.fixture
def simulated_runs(monkeypatch):
    """Return the list of all runs that are simulated from now on."""
    runs, run_workers = [], WorkerSimulation.run_workers

    def record(run, *args, **options):
        runs.append(run)
        run_workers(run, *args, **options)

    monkeypatch.setattr(WorkerSimulation, "run_workers", record)
    return runs


@pytest.mark.parametrize(
    ("second_worker", "is_periodic"),
    [
        ([5, 2, 2, 2, 2], True),
        ([2, 2, 2], False),
        ([2, 3, 2, 2, 2], False),
        ([2.001] * 5, False),  # it drifts against the first worker
    ],
)
def test_run_is_periodic_once_all_workers_repeat_one_cycle_time(second_worker, is_periodic):
    assert log_cycles([2] * 5, second_worker).is_periodic == is_periodic


def test_batch_means_give_the_standard_error_of_independent_cycles():
    rng = Random(0)
    logs = [log_cycles([rng.gauss(1, 0.1) for _ in range(100)]) for _ in range(100)]
    mean_variance = fmean(log.estimate_relative_error() ** 2 for log in logs)
    assert sqrt(mean_variance) == pytest.approx(0.1 / sqrt(100), rel=0.1)


@pytest.mark.parametrize(("scheme", "overrides"), PERIODIC_RUNS)
def test_periodic_run_ends_early_with_the_result_of_a_long_run(
    simulate_scheme, simulated_runs, monkeypatch, scheme, overrides
):
    early = simulate_scheme(scheme, **overrides)
    assert early.run.worker_rates  # a synchronous run is simulated only when it is read
    monkeypatch.setattr(CycleLog, "is_periodic", False)
    monkeypatch.setattr(
        "rehearsal.simulator.prediction.workers.worker_simulation._WARMUP_PERIODS", 60
    )
    late = simulate_scheme(scheme, **overrides)
    assert late.run.worker_rates

    assert simulated_runs[0].env.now < simulated_runs[-1].env.now / 4
    # The long run may end in the middle of a cycle of several periods.
    for rates, late_rates in zip(early.run.worker_rates, late.run.worker_rates, strict=True):
        assert list(rates) == pytest.approx(list(late_rates), rel=3e-3)
    assert mean_staleness(early) == pytest.approx(mean_staleness(late), rel=0.01)


@pytest.mark.parametrize("scheme", ["asynchronous", "gossip"])
def test_noisy_run_ends_once_it_is_precise_with_the_result_of_a_full_run(
    simulate_scheme, simulated_runs, monkeypatch, scheme
):
    early = simulate_scheme(scheme, cluster__jitter=0.05)
    monkeypatch.setattr(WorkerSimulation, "_is_precise", lambda _: False)
    full = simulate_scheme(scheme, cluster__jitter=0.05)

    assert simulated_runs[0].num_periods <= simulated_runs[-1].num_periods / 2
    assert early.step_time_s == pytest.approx(full.step_time_s, rel=0.01)
    assert mean_staleness(early) == pytest.approx(mean_staleness(full), rel=0.02)


@pytest.mark.parametrize(
    ("scheme", "overrides"),
    [
        ("gossip", {SYNC + "exchange": "ad-psgd"}),
        ("all-reduce", {"cluster__jitter": 0.01}),
    ],
)
def test_run_with_random_partners_or_a_barrier_keeps_its_full_length(
    simulate_scheme, simulated_runs, scheme, overrides
):
    simulate_scheme(scheme, **overrides)
    assert simulated_runs[0].num_periods >= 2000


def test_early_stop_keeps_the_weight_of_slow_workers_in_the_staleness(simulate_scheme, monkeypatch):
    stragglers = [{"nodes": [0, 1, 2, 3], "slowdown": 10.0}]
    early = simulate_scheme("asynchronous", cluster__stragglers=stragglers)
    monkeypatch.setattr(WorkerSimulation, "_is_precise", lambda _: False)
    full = simulate_scheme("asynchronous", cluster__stragglers=stragglers)

    assert mean_staleness(early) == pytest.approx(mean_staleness(full), rel=0.02)


def test_run_with_more_noise_is_longer(simulate_scheme, simulated_runs):
    simulate_scheme("asynchronous", cluster__jitter=0.01)
    simulate_scheme("asynchronous", cluster__jitter=0.8)
    assert simulated_runs[-1].num_periods >= 2 * simulated_runs[0].num_periods


def test_periodic_run_is_measured_over_whole_cycles(simulate_scheme):
    result = simulate_scheme("downpour", **{SYNC + "n_push": 4, SYNC + "n_fetch": 2})
    for rates in result.run.worker_rates:
        assert rates.received_bytes_per_s == pytest.approx(2 * rates.sent_bytes_per_s)


@pytest.mark.parametrize(("scheme", "overrides"), [*PERIODIC_RUNS[:2], ("local-sgd", SLOW_RING)])
def test_deterministic_run_has_no_error_after_one_replicate(
    simulate_scheme, simulated_runs, scheme, overrides
):
    result = simulate_scheme(scheme, **overrides)
    simulated_runs.clear()
    assert standard_error(result) == 0
    assert len(simulated_runs) == 1


@pytest.mark.parametrize(
    ("scheme", "overrides"),
    [
        ("local-sgd", {SYNC + "period": 200, "cluster__jitter": 0.3}),
        ("all-reduce", {"cluster__jitter": 0.1}),
        ("gossip", {**SLOW_RING, SYNC + "neighbors": "random"}),
    ],
)
def test_standard_error_is_near_the_spread_over_seeds(simulate_scheme, scheme, overrides):
    result = simulate_scheme(scheme, **overrides)
    spread = stdev(simulate(result.plan, seed=seed).step_time_s for seed in range(10, 18))
    assert spread / 3 < standard_error(result) < 3 * spread


def test_standard_error_covers_the_gain_from_taking_perfect_turns_at_a_server(simulate_scheme):
    overrides = ONE_SERVER | {NETWORK + "bandwidth": "13 Gbit/s", SYNC + "overlap": False}
    in_lockstep = simulate_scheme("asynchronous", **overrides)
    drifting = simulate_scheme("asynchronous", **overrides, cluster__jitter=0.01)
    gain = drifting.step_time_s - in_lockstep.step_time_s
    assert 0.1 * in_lockstep.step_time_s < gain < 2 * standard_error(in_lockstep)


def test_sweep_does_not_vouch_for_an_order_that_jitter_reverses(simulate_scheme):
    plan = simulate_scheme("asynchronous", **ONE_SERVER, **{SYNC + "overlap": False}).plan
    over = {("synchronization.servers", "network.bandwidth"): [(1, "13 Gbit/s"), (8, "8 Gbit/s")]}
    sweep = scale(plan, over)
    one_server, many_servers = (point.measures.step_time_s for point in sweep.points)
    drifting = [simulate(point.plan.replace(jitter=0.05)).step_time_s for point in sweep.points]

    assert one_server < 0.95 * many_servers
    assert drifting[0] > 1.05 * drifting[1]
    for result in (sweep, scale(plan.replace(steps=1000), over)):
        assert " times (likely range: 0." in result.answer  # the range reaches below 1


@pytest.mark.parametrize("bound", [4, 8])
def test_replicates_of_a_staleness_bound_have_the_pace_of_the_straggler(bound):
    plan = Plan(
        model="resnet50",
        batch={"global": 384, "micro": 64},
        training={"precision": "fp32"},
        synchronization={"scheme": "stale-synchronous", "bound": bound},
        cluster={
            "device": "v100",
            "nodes": 6,
            "gpus_per_node": 1,
            "network": {"link": "ethernet-10"},
        },
    )
    plan = plan.replace(stragglers=[{"nodes": [5], "slowdown": 1.5}])
    step_time = simulate(plan).step_time_s
    replicates = run_replicates(freeze_plan(plan), step_time)
    assert replicates.random_start_step_time_s is None
    assert replicates.standard_error_s < 0.02 * step_time
