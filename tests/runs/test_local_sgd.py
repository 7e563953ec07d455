"""Local SGD: what follows from the algorithm."""

from functools import partial

import pytest

from rehearsal import Plan, simulate
from rehearsal.simulator.prediction.results.links import link_bytes

S = "synchronization__"


@pytest.fixture
def run(run):
    """Result of a plan with a network that is predicted at once."""
    return partial(run, model={"family": "mlp", "widths": [4096] * 4})


def mean_time(result, period=1):
    """Return the time that means add to a period."""
    return period * (result.step_time_s - result.run.step_time_s)


def test_a_period_is_its_steps_and_one_all_reduce(run):
    results = {h: run("local-sgd", **{S + "period": h}) for h in (1, 8, 64)}
    own = results[1].run.step_time_s
    means = [h * (r.step_time_s - own) for h, r in results.items()]
    assert means == pytest.approx([means[0]] * 3, rel=1e-6)
    assert results[64].run.computing == pytest.approx(own * 64 / (own * 64 + means[0]))


def test_one_step_a_period_is_synchronous_training(run):
    # Without overlap, and with the optimizer's step before the sum.
    relaxed = run("local-sgd")
    plan = relaxed.plan.replace(
        {"synchronization.scheme": "all-reduce", "synchronization.overlap": False}
    )
    assert relaxed.step_time_s == pytest.approx(simulate(plan).step_time_s, rel=2e-3)


@pytest.mark.parametrize("graph", [{"topology": "ring"}, {"topology": "torus"}])
def test_means_also_cross_graphs_of_links(run, graph):
    if graph["topology"] == "torus":
        graph = graph | {"shape": [2, 4]}
    keys = {f"cluster__network__{key}": value for key, value in graph.items()}
    means = [
        r.step_time_s - r.run.step_time_s for r in (run("local-sgd"), run("local-sgd", **keys))
    ]
    assert means[1] == pytest.approx(means[0], rel=0.05)


def test_the_plan_that_was_written_is_the_one_that_is_told(run):
    result = run("local-sgd")
    assert isinstance(result.plan, Plan)
    assert result.world_size == result.cluster.num_nodes == 8
    assert result.breakdown.total == pytest.approx(result.step_time_s)


def test_steps_before_the_local_ones_are_synchronous(run):
    local, every, half, all_ = (
        run("local-sgd", **{S + "period": period, S + "synchronous_share": share})
        for period, share in ((8, 0), (1, 0), (8, 0.5), (8, 1))
    )
    assert all_.run.paces == every.run.paces
    assert all_.run.updates_per_s == every.run.updates_per_s
    assert half.step_time_s == pytest.approx((local.step_time_s + every.step_time_s) / 2)
    means = [8 * r.run.updates_per_s / r.run.steps_per_s for r in (local, half)]
    assert means == pytest.approx([1 / 8, (1 + 1 / 8) / 2])
    sent = [r.run.paces[0].sent * r.step_time_s for r in (every, half)]
    assert sent[1] == pytest.approx(means[1] * sent[0])
    assert half.run.all_staleness.max == 0


@pytest.mark.parametrize(("groups", "period"), [(8, 12), (1, 3)])
def test_groups_of_one_or_of_all_are_no_second_level(run, groups, period):
    keys = {S + "period": 3, S + "groups": groups, S + "global_period": 4}
    one = run("local-sgd", **{S + "period": period})
    two = run("local-sgd", **keys)
    assert two.step_time_s == pytest.approx(one.step_time_s, rel=1e-12)
    assert two.run.paces[0].sent == pytest.approx(one.run.paces[0].sent)


def test_a_mean_of_all_stands_behind_those_of_groups(run):
    keys = {S + "groups": 4, "cluster__devices_per_node": 2, "batch__global": 512}
    keys["cluster__fabric"] = "pcie-3-x16"
    of_all = mean_time(run("local-sgd", **keys))
    of_node = [
        mean_time(run("local-sgd", **keys, **{S + "global_period": rounds}), rounds) - of_all
        for rounds in (2, 5)
    ]
    assert of_node[1] == pytest.approx(4 * of_node[0])
    assert 0 < of_node[0] < of_all


def test_one_exchange_a_site_crosses_its_uplink(run):
    uplink = {S + "bandwidth": "1 Gbit/s", S + "latency": "20 ms"}
    keys = uplink | {S + "groups": 2}
    first = run("local-sgd", **keys)
    in_site = mean_time(run("local-sgd", **keys, **{S + "global_period": 2}), 2)
    in_site -= mean_time(first)
    between = mean_time(run("local-sgd", **uplink, **{S + "workers": 2}))
    assert mean_time(first) == pytest.approx(in_site + between, rel=1e-9)
    size = 4 * first.job.model.parameters
    sent = first.run.paces[0].sent * first.step_time_s
    assert sent == pytest.approx((2 * 3 / 4 + 1 / 4) * size)


@pytest.mark.parametrize("scheme", ["local-sgd", "diloco"])
def test_links_carry_what_a_synchronous_step_sends(run, scheme):
    ring = {"cluster__network__topology": "ring"}
    relaxed = run(scheme, **ring, **{S + "period": 4})
    carried = 4 * relaxed.step_time_s * relaxed.run.links.rates
    synchronous = run("all-reduce", **ring, **{S + "overlap": False})
    assert carried == pytest.approx(link_bytes(synchronous))
    sent = sum(pace.sent for pace in relaxed.run.paces)
    assert relaxed.run.links.rates.sum() == pytest.approx(sent)


def test_groups_along_a_ring_leave_the_cables_between_them_alone(run):
    keys = {"cluster__network__topology": "ring", S + "groups": 2}
    result = run("local-sgd", **keys, **{S + "global_period": 20})
    links = result.run.to_json()["by_link"]
    used = dict(zip(links["link"], links["bytes_per_s"], strict=True))
    of_all, of_group = 2 * 7 / 8, 2 * 3 / 4
    ratio = used["host 0 → host 1"] / used["host 3 → host 4"]
    assert ratio == pytest.approx(1 + 19 * of_group / of_all)


def test_bytes_of_a_step_fall_with_the_period(run):
    sent = []
    for period in (1, 4, 16):
        pace = run("local-sgd", **{S + "period": period}).run.paces[0]
        sent.append(period * pace.sent / pace.steps)
    assert sent == pytest.approx([sent[0]] * 3)


def test_a_constantly_slow_worker_costs_a_step_the_same_at_any_period(run):
    slow = {"cluster__stragglers": [{"nodes": [3], "slowdown": 2.0}]}
    costs = [
        run("local-sgd", **slow, **keys).step_time_s - run("local-sgd", **keys).step_time_s
        for keys in ({S + "period": 1}, {S + "period": 16})
    ]
    assert costs[1] == pytest.approx(costs[0], rel=1e-6)
