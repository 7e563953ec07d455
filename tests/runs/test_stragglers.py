"""Unlike nodes: what one slow worker, or noise, costs under each scheme."""

from statistics import NormalDist

import pytest

S = "synchronization__"
SLOW = {"cluster__stragglers": [{"nodes": [3], "slowdown": 2.0}]}
TWO = {"cluster__stragglers": [{"nodes": [3, 4], "slowdown": 2.0}]}


def own(result):
    """Time of a worker's step without its messages."""
    return result.breakdown.total - result.breakdown.exposed_communication_s


def test_synchronous_steps_grow_by_what_one_worker_needs_more(run):
    even, slow = run("all-reduce"), run("all-reduce", **SLOW)
    assert slow.step_time_s - even.step_time_s == pytest.approx(own(even), rel=1e-6)
    assert slow.run.paces[3].waiting == 0
    assert slow.run.paces[0].waiting == pytest.approx(own(even) / slow.step_time_s)


def test_asynchronous_updates_lose_only_what_the_slow_worker_does_less(run):
    even, slow = run("asynchronous"), run("asynchronous", **SLOW)
    lost = 1 - slow.run.steps_per_s / even.run.steps_per_s
    assert lost == pytest.approx((1 - 1 / 2) / 8, rel=0.05)


def test_the_slow_worker_is_staler_by_its_slowdown(run):
    staleness = run("asynchronous", **SLOW).to_json()["run"]["by_worker"]
    assert staleness["staleness_mean"][3] == pytest.approx(2 * 7, rel=0.05)
    assert staleness["staleness_mean"][0] < 7


def test_as_many_backups_as_slow_workers_cost_nothing(run):
    even = run("backup-workers", **{S + "backups": 1}).run
    covered = run("backup-workers", **SLOW, **{S + "backups": 1}).run
    uncovered = run("backup-workers", **TWO, **{S + "backups": 1}).run
    assert covered.updates_per_s == pytest.approx(even.updates_per_s, rel=0.01)
    assert uncovered.updates_per_s < 0.6 * even.updates_per_s


@pytest.mark.parametrize("bound", [0, 4])
def test_a_constantly_slow_worker_sets_the_rate_whatever_the_bound(run, bound):
    result = run("stale-synchronous", **SLOW, **{S + "bound": bound}).run
    rates = [pace.steps for pace in result.paces]
    assert rates == pytest.approx([rates[3]] * 8, rel=0.02)
    assert result.paces[3].waiting < 0.03


def test_noise_costs_synchronous_steps_the_mean_of_the_greatest(run):
    # The greatest of p normal values, by the quantile of Blom; log-normal is near.
    sigma = 0.02
    even, noisy = run("all-reduce"), run("all-reduce", cluster__jitter=sigma)
    greatest = NormalDist().inv_cdf((8 - 0.375) / (8 + 0.25))
    grown = (noisy.step_time_s - even.step_time_s) / own(even)
    assert grown == pytest.approx(sigma * greatest, rel=0.05)


def test_waiting_for_noise_falls_with_the_root_of_the_period(run):
    waits = []
    for period in (1, 16):
        result = run("local-sgd", cluster__jitter=0.05, **{S + "period": period})
        waits.append(result.run.waiting)
    assert waits[0] / waits[1] == pytest.approx(4, rel=0.1)


def test_pauses_cost_a_lone_worker_their_share_of_time(run):
    pauses = {"cluster__pauses__every": "10 s", "cluster__pauses__lasts": "1 s"}
    one = {"cluster__nodes": 1, "batch__global": 32}
    paused, even = run("all-reduce", **one, **pauses), run("all-reduce", **one)
    assert paused.step_time_s == pytest.approx(1.1 * even.step_time_s, rel=0.02)


def test_nodes_may_have_other_devices(run):
    other = {"cluster__stragglers": [{"share": 0.1, "device": "k40"}]}
    mixed = run("all-reduce", **other)
    alone = run("all-reduce", cluster__device="k40")
    assert mixed.step_time_s == pytest.approx(alone.step_time_s, rel=0.05)


def test_faster_links_do_not_help_a_slow_node(run):
    links = {"cluster__network__link": "infiniband-ndr"}
    costs = [
        run("all-reduce", **SLOW, **keys).step_time_s - run("all-reduce", **keys).step_time_s
        for keys in ({}, links)
    ]
    assert costs[1] == pytest.approx(costs[0], rel=0.01)


def test_under_one_slow_worker_those_who_wait_least_lose_least(run):
    def rate(scheme, **keys):
        return run(scheme, **SLOW, **keys).samples_per_s

    free = rate("asynchronous")
    gossip = rate("gossip", **{S + "exchange": "ad-psgd"})
    quorum = rate("backup-workers", **{S + "backups": 1})
    assert min(free, gossip) > quorum > rate("all-reduce")
