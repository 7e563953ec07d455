"""Analytical properties of local SGD, including post-local and hierarchical SGD."""

from functools import partial

import pytest

from rehearsal import Plan, simulate

SYNC = "synchronization__"


@pytest.fixture
def simulate_scheme(simulate_scheme):
    """Override the shared fixture with an MLP, which is faster to predict."""
    return partial(simulate_scheme, model={"family": "mlp", "widths": [4096] * 4})


def averaging_time(result, period=1):
    """Return the time that averaging adds to one period."""
    return period * (result.step_time_s - result.run.step_time_s)


def test_period_time_is_local_steps_plus_one_all_reduce(simulate_scheme):
    results = {
        period: simulate_scheme("local-sgd", **{SYNC + "period": period}) for period in (1, 8, 64)
    }
    local_step_time = results[1].run.step_time_s
    averaging_times = [
        period * (result.step_time_s - local_step_time) for period, result in results.items()
    ]
    assert averaging_times == pytest.approx([averaging_times[0]] * 3, rel=1e-6)
    assert results[64].run.compute_fraction == pytest.approx(
        local_step_time * 64 / (local_step_time * 64 + averaging_times[0])
    )


def test_averaging_every_step_takes_as_long_as_synchronous_training(simulate_scheme):
    # Without overlap, and with the optimizer step before the all-reduce.
    local_sgd = simulate_scheme("local-sgd")
    plan = local_sgd.plan.replace(
        {"synchronization.scheme": "all-reduce", "synchronization.overlap": False}
    )
    assert local_sgd.step_time_s == pytest.approx(simulate(plan).step_time_s, rel=2e-3)


@pytest.mark.parametrize("topology", [{"topology": "ring"}, {"topology": "torus"}])
def test_averaging_time_on_ring_or_torus_matches_non_blocking_network(simulate_scheme, topology):
    if topology["topology"] == "torus":
        topology = topology | {"shape": [2, 4]}
    overrides = {f"cluster__network__{key}": value for key, value in topology.items()}
    overrides[SYNC + "algorithm"] = "library"
    averaging_times = [
        result.step_time_s - result.run.step_time_s
        for result in (simulate_scheme("local-sgd"), simulate_scheme("local-sgd", **overrides))
    ]
    assert averaging_times[1] == pytest.approx(averaging_times[0], rel=0.05)


def test_result_describes_the_whole_job_not_one_worker(simulate_scheme):
    result = simulate_scheme("local-sgd")
    assert isinstance(result.plan, Plan)
    assert result.world_size == result.cluster.num_nodes == 8
    assert result.breakdown.total == pytest.approx(result.step_time_s)


def test_post_local_sgd_interpolates_between_synchronous_and_local(simulate_scheme):
    local, every_step, half_synchronous, all_synchronous = (
        simulate_scheme(
            "local-sgd",
            **{SYNC + "period": period, SYNC + "synchronous_share": synchronous_fraction},
        )
        for period, synchronous_fraction in ((8, 0), (1, 0), (8, 0.5), (8, 1))
    )
    assert all_synchronous.run.worker_rates == every_step.run.worker_rates
    assert all_synchronous.run.updates_per_s == every_step.run.updates_per_s
    assert half_synchronous.step_time_s == pytest.approx(
        (local.step_time_s + every_step.step_time_s) / 2
    )
    averages_per_step = [
        8 * result.run.updates_per_s / result.run.steps_per_s
        for result in (local, half_synchronous)
    ]
    assert averages_per_step == pytest.approx([1 / 8, (1 + 1 / 8) / 2])
    bytes_sent = [
        result.run.worker_rates[0].sent_bytes_per_s * result.step_time_s
        for result in (every_step, half_synchronous)
    ]
    assert bytes_sent[1] == pytest.approx(averages_per_step[1] * bytes_sent[0])
    assert half_synchronous.run.all_staleness.max == 0


@pytest.mark.parametrize(("groups", "period"), [(8, 12), (1, 3)])
def test_one_group_or_one_worker_per_group_equals_flat_local_sgd(simulate_scheme, groups, period):
    overrides = {SYNC + "period": 3, SYNC + "groups": groups, SYNC + "global_period": 4}
    flat = simulate_scheme("local-sgd", **{SYNC + "period": period})
    hierarchical = simulate_scheme("local-sgd", **overrides)
    assert hierarchical.step_time_s == pytest.approx(flat.step_time_s, rel=1e-12)
    assert hierarchical.run.worker_rates[0].sent_bytes_per_s == pytest.approx(
        flat.run.worker_rates[0].sent_bytes_per_s
    )


def test_hierarchical_sgd_adds_one_group_average_per_local_round(simulate_scheme):
    overrides = {SYNC + "groups": 4, "cluster__gpus_per_node": 2, "batch__global": 512}
    overrides["cluster__fabric"] = "pcie-3-x16"
    global_time = averaging_time(simulate_scheme("local-sgd", **overrides))
    group_times = [
        averaging_time(
            simulate_scheme("local-sgd", **overrides, **{SYNC + "global_period": rounds}), rounds
        )
        - global_time
        for rounds in (2, 5)
    ]
    assert group_times[1] == pytest.approx(4 * group_times[0])
    assert 0 < group_times[0] < global_time


def test_one_message_per_site_crosses_the_uplink(simulate_scheme):
    uplink = {SYNC + "bandwidth": "1 Gbit/s", SYNC + "latency": "20 ms"}
    overrides = uplink | {SYNC + "groups": 2}
    two_sites = simulate_scheme("local-sgd", **overrides)
    intra_site_time = averaging_time(
        simulate_scheme("local-sgd", **overrides, **{SYNC + "global_period": 2}), 2
    )
    intra_site_time -= averaging_time(two_sites)
    sharded = {SYNC + "workers": 2, "parallelism__zero": 3}  # which need no all-gather
    inter_site_time = averaging_time(simulate_scheme("local-sgd", **uplink, **sharded))
    assert averaging_time(two_sites) == pytest.approx(intra_site_time + inter_site_time, rel=1e-9)
    model_bytes = 4 * two_sites.job.model.parameters
    bytes_sent = two_sites.run.worker_rates[0].sent_bytes_per_s * two_sites.step_time_s
    assert bytes_sent == pytest.approx((2 * 3 / 4 + 1 / 4) * model_bytes)


@pytest.mark.parametrize("scheme", ["local-sgd", "diloco"])
def test_link_bytes_per_period_equal_one_synchronous_step(simulate_scheme, scheme):
    ring = {"cluster__network__topology": "ring"}
    local_sgd = simulate_scheme(scheme, **ring, **{SYNC + "period": 4})
    bytes_per_link = 4 * local_sgd.step_time_s * local_sgd.run.link_usage.rates
    synchronous = simulate_scheme("all-reduce", **ring, **{SYNC + "overlap": False})
    assert bytes_per_link == pytest.approx(synchronous.link_bytes)
    send_rate = sum(rates.sent_bytes_per_s for rates in local_sgd.run.worker_rates)
    assert local_sgd.run.link_usage.rates.sum() == pytest.approx(send_rate)


def test_group_averaging_does_not_use_links_between_groups(simulate_scheme):
    overrides = {
        "cluster__network__topology": "ring",
        SYNC + "groups": 2,
        SYNC + "algorithm": "ring",
    }
    result = simulate_scheme("local-sgd", **overrides, **{SYNC + "global_period": 20})
    links = result.run.to_json()["by_link"]
    rate_by_link = dict(zip(links["link"], links["bytes_per_s"], strict=True))
    global_bytes, group_bytes = 2 * 7 / 8, 2 * 3 / 4
    ratio = rate_by_link["host 0 → host 1"] / rate_by_link["host 3 → host 4"]
    assert ratio == pytest.approx(1 + 19 * group_bytes / global_bytes)


def test_bytes_per_step_are_inversely_proportional_to_period(simulate_scheme):
    bytes_per_period = []
    for period in (1, 4, 16):
        rates = simulate_scheme("local-sgd", **{SYNC + "period": period}).run.worker_rates[0]
        bytes_per_period.append(period * rates.sent_bytes_per_s / rates.steps_per_s)
    assert bytes_per_period == pytest.approx([bytes_per_period[0]] * 3)


def test_persistent_straggler_cost_is_independent_of_period(simulate_scheme):
    straggler = {"cluster__stragglers": [{"nodes": [3], "slowdown": 2.0}]}
    costs = [
        simulate_scheme("local-sgd", **straggler, **overrides).step_time_s
        - simulate_scheme("local-sgd", **overrides).step_time_s
        for overrides in ({SYNC + "period": 1}, {SYNC + "period": 16})
    ]
    assert costs[1] == pytest.approx(costs[0], rel=1e-6)
