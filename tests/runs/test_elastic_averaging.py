"""Elastic averaging: what follows from the algorithm."""

import pytest

from rehearsal.simulator.pricing.link_fits import adapter_rate

S = "synchronization__"


def test_one_worker_has_the_closed_form(run):
    # tau t + pull: pushes go on beside the steps.
    one = {"cluster__nodes": 1, "batch__global": 32, S + "dedicated_servers": True}
    one |= {S + "servers": 1, "cluster__network__bandwidth": "1 Gbit/s"}
    times = {
        tau: tau / run("elastic-averaging", **one, **{S + "period": tau}).run.steps_per_s
        for tau in (4, 8, 16)
    }
    step = run("elastic-averaging", **one).run.step_time_s
    pulls = [time - tau * step for tau, time in times.items()]
    assert pulls == pytest.approx([pulls[0]] * 3, rel=1e-6)
    assert pulls[0] > 0.8  # 102 MB at 1 Gbit/s


def test_a_centre_that_is_asked_for_early_costs_nothing(run):
    tau = {S + "period": 10}
    late = run("elastic-averaging", **tau).run
    early = run("elastic-averaging", **tau, **{S + "prefetch": 5}).run
    assert late.computing < early.computing
    assert early.computing > 0.995


def test_two_models_move_a_worker_and_period(run):
    result = run("elastic-averaging", **{S + "period": 10})
    size = 4 * result.job.model.parameters
    for pace in result.run.paces:
        assert pace.sent / pace.steps == pytest.approx(size / 10, rel=0.02)
        assert pace.received / pace.steps == pytest.approx(size / 10, rel=0.02)


def traffic(result):
    """Return models that each worker sends, and receives, in a period of its own."""
    size = result.run.plan.synchronization.period / 4 / result.job.model.parameters
    return [
        (pace.sent / pace.steps * size, pace.received / pace.steps * size)
        for pace in result.run.paces
    ]


@pytest.mark.parametrize("topology", ["switch", "ring"])
def test_a_worker_on_a_ring_sends_as_much_however_many_there_are(run, topology):
    keys = {S + "centre": "neighbors", S + "period": 4}
    keys |= {"cluster__network__topology": topology}
    results = [
        run("elastic-averaging", **keys, cluster__nodes=n, batch__global=32 * n) for n in (6, 24)
    ]
    for result in results:
        for both in traffic(result):
            assert both == pytest.approx((2, 2), rel=0.05)
    assert results[0].step_time_s == pytest.approx(results[1].step_time_s, rel=1e-3)


def test_the_hub_of_a_wheel_exchanges_with_all_others(run):
    keys = {S + "centre": "neighbors", S + "neighbors": "wheel", S + "period": 4}
    hub, *rim = traffic(run("elastic-averaging", **keys))
    assert hub == pytest.approx((7, 7), rel=0.05)
    for both in rim:
        assert both == pytest.approx((3, 3), rel=0.05)


def test_a_slow_neighbour_delays_nobody(run):
    keys = {S + "centre": "neighbors", S + "period": 4}
    slow = {"cluster__stragglers": [{"nodes": [3], "slowdown": 2.0}]}
    paces = run("elastic-averaging", **keys, **slow).run.paces
    usual = run("elastic-averaging", **keys).run.paces[0].steps
    assert paces[3].steps == pytest.approx(usual / 2, rel=0.02)
    assert paces[2].steps == pytest.approx(usual, rel=0.01)


def test_beyond_its_knee_one_server_sets_the_period(run):
    # p = tau t B / S workers fill a port; more only make the period longer.
    changes = {S + "servers": 1, S + "dedicated_servers": True, S + "period": 4}
    changes |= {"cluster__network__bandwidth": "10 Gbit/s", "device_step__time": "0.1 s"}

    def period(count):
        size = {"cluster__nodes": count, "batch__global": 32 * count}
        result = run("elastic-averaging", **changes, **size)
        return result, 4 * result.step_time_s

    few, short = period(1)
    port = adapter_rate(few.cluster.network, few.job.profile)
    size = 4 * few.job.model.parameters
    knee = 4 * 0.1 * port / size
    assert 3 < knee < 8
    assert short < 1.3 * 4 * 0.1
    for count in (32, 64):
        least = count * size / port
        # A port idles in one direction while most wait for the other.
        assert least < period(count)[1] < 1.2 * least
