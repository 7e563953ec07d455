"""Prices, energy, idle time and utilization on groups of unequal size, computed by hand."""

import pytest

from rehearsal import scale, simulate
from rehearsal.simulator.analyses.one_node_baseline import compare_capacity
from rehearsal.simulator.planning.hardware.node_devices import list_node_kinds
from rehearsal.simulator.prediction.training_run.price_and_power import (
    list_unpriced_devices,
    mean_list_price,
)
from rehearsal.simulator.prediction.workers.step_time_noise import compute_node_loads
from rehearsal.topologies.price_and_carbon import hourly_price
from tests.oracles.data_sheets import PEAK_TFLOPS
from tests.oracles.mixed_laws import iter_unexplained_times, sum_busy_time
from tests.samples.mixed_plans import (
    A100,
    BATCH_BY_TIME,
    H100,
    ONE_FAST,
    make_mixed,
    make_slowed,
)

RUN = {"run.steps": 1000, "gpus_per_node": 2}
H20 = "h20-sxm-141gb"
LIST_PRICES = {name: hourly_price(name).value for name in (H100, A100)}
LOCAL_SGD = {"scheme": "local-sgd", "period": 4}


@pytest.mark.parametrize(
    ("groups", "changes", "prices"),
    [
        (ONE_FAST, {}, LIST_PRICES),
        (((H100, 1, 5), (A100, 3, 1)), {}, {H100: 5, A100: 1}),
        (((H100, 1, 0), (A100, 3)), {"run.price": 2}, {H100: 0, A100: 2}),
        (ONE_FAST, {"run.price": 2, "run.prices": {"h100": 7}}, {H100: 7, A100: 2}),
        (((H100, 1, 5), (A100, 3)), {"run.prices": {"h100": 7}}, LIST_PRICES | {H100: 5}),
        (((A100, 1, 4), (H100, 1, 5), (H20, 0), (A100, 2, 1)), {}, {A100: 2, H100: 5}),
    ],
    ids=["listed", "groups", "free", "by type", "group first", "one type twice"],
)
def test_each_node_is_billed_at_its_own_price(groups, changes, prices):
    result = simulate(make_mixed(RUN | changes, groups))
    hours = result.cost.time_s / 3600
    bills = {H100: 2 * prices[H100] * hours, A100: 6 * prices[A100] * hours}
    by_type = {each["device"]: each["cost_usd"] for each in result.to_json()["gpu_types"]}

    assert result.cost.price == pytest.approx((prices[H100] + 3 * prices[A100]) / 4)
    assert result.cost_usd == pytest.approx(sum(bills.values()))
    assert by_type == pytest.approx(bills)
    assert bool(result.cost.price_source) == (prices[A100] == LIST_PRICES[A100])


def test_spare_nodes_are_billed_at_the_mean_price():
    result = simulate(make_mixed(RUN | {"run.spares": 2}, ((H100, 1, 5), (A100, 3, 1))))
    hours = result.cost.time_s / 3600
    by_type = [each["cost_usd"] for each in result.to_json()["gpu_types"]]

    assert result.cost_usd == pytest.approx(12 * 2 * hours)
    assert by_type == pytest.approx([3 * 5 * hours, 9 * 1 * hours])


def test_a_straggler_has_the_price_of_its_own_gpu():
    stragglers = [{"nodes": [3], "device": H100}]
    changes = {"device": A100, "stragglers": stragglers, "run.prices": {"h100": 6, "a100": 2}}

    assert simulate(make_mixed(RUN).replace(changes)).cost.price == pytest.approx(3)


def test_one_type_without_a_price_leaves_the_run_without_one():
    plan = make_mixed(RUN, ((H20, 1, 3), (H100, 1, 5), (H20, 2)))
    result = simulate(plan)

    assert list_unpriced_devices(plan) == [H20]
    assert (result.cost_usd, mean_list_price(plan)) == (None, None)
    assert [each["cost_usd"] is None for each in result.to_json()["gpu_types"]] == [True, False]


def test_the_assumed_price_is_the_mean_of_the_nodes_without_their_own():
    plan = make_mixed(RUN, ((H100, 1), (H20, 2, 9), (A100, 3)))

    assert mean_list_price(plan) == pytest.approx((LIST_PRICES[H100] + 3 * LIST_PRICES[A100]) / 4)


def test_energy_follows_the_power_limit_of_each_node():
    result = simulate(make_mixed(RUN | {"run.host_power": 0.25, "run.cooling": 0.1}))
    cost = result.cost
    limit = 2 * 700 + 6 * 400
    # A waiting GPU draws a fifth of its limit.
    busy_share = cost.goodput * result.breakdown.compute_s / result.step_time_s
    power = limit * (0.2 + 0.8 * busy_share)

    assert cost.energy_j == pytest.approx(1.25 * 1.1 * power * cost.time_s, rel=1e-3)


def test_a_stated_power_holds_for_all_types_and_an_unknown_one_leaves_no_energy():
    groups = ((H100, 1), ("trainium2", 3))
    stated = simulate(make_mixed(RUN | {"run.power": "500 W"}, groups))

    assert stated.cost.power_w == 500
    assert simulate(make_mixed(RUN, groups)).cost.energy_j is None


@pytest.mark.parametrize(
    "layout", [{}, {"tensor": 2}, {"context": 2}, {"tensor": 2, "zero": 1}], ids=str
)
def test_a_gpu_is_idle_unless_it_computes_or_runs_a_collective_between_its_kernels(layout):
    plan = make_mixed({"gpus_per_node": 2, "batch.global": 8} | layout)
    result = simulate(plan)

    for gpus, (device, num_nodes) in zip(result.gpu_types, ONE_FAST, strict=True):
        busy_time = sum_busy_time(simulate(plan.replace(device=device)))
        assert (gpus.name, gpus.nodes, gpus.gpus) == (device, num_nodes, 2 * num_nodes)
        assert result.step_time_s - gpus.idle_s == pytest.approx(busy_time, rel=1e-6)


def test_the_busy_time_of_a_type_is_the_mean_over_its_slow_and_normal_nodes():
    plan = make_mixed({"batch.global": 4})
    results = [
        simulate(each)
        for each in (plan, plan.replace(stragglers=[{"nodes": [1], "slowdown": 2.5}]))
    ]
    before, after = ([r.step_time_s - gpus.idle_s for gpus in r.gpu_types] for r in results)

    assert after == pytest.approx([before[0], before[1] * (2.5 + 1 + 1) / 3])


@pytest.mark.parametrize("layout", [{"tensor": 4}, {"zero": 3}, {}], ids=str)
def test_the_mean_compute_time_counts_each_node_at_its_own_speed(layout):
    slowed, uniform = (simulate(make_slowed(s, layout)) for s in ([1, 3, 1, 1], [1] * 4))
    slow = simulate(make_slowed([3] * 4, layout))

    assert slowed.breakdown.compute_s == pytest.approx(1.5 * uniform.breakdown.compute_s)
    assert slowed.step_time_s == pytest.approx(slow.step_time_s)
    assert slowed.breakdown.total == pytest.approx(slowed.step_time_s)


def test_a_node_has_a_load_in_proportion_to_its_slowdown():
    result = simulate(make_slowed([2, 4, 2, 2]))
    loads = compute_node_loads(result, list_node_kinds(result.plan.cluster))

    assert loads == pytest.approx([0.5, 1, 0.5, 0.5])
    assert compute_node_loads(result, list_node_kinds(result.plan.cluster)[2:]) == [1, 1]


@pytest.mark.parametrize(
    "changes", [{}, BATCH_BY_TIME, LOCAL_SGD, LOCAL_SGD | {"workers": 2}], ids=str
)
def test_mfu_is_relative_to_the_peak_of_all_gpus(changes):
    result, uniform = simulate(make_mixed(changes)), simulate(make_mixed(groups=[(A100, 4)]))
    peaks = {name: PEAK_TFLOPS[name]["bf16"] for name in (H100, A100)}
    work = uniform.mfu * uniform.step_time_s * 4 * peaks[A100]
    capacity = result.step_time_s * (peaks[H100] + 3 * peaks[A100])

    assert result.mfu == pytest.approx(work / capacity, rel=1e-3)


def test_relaxed_workers_have_the_busy_time_and_peak_of_their_own_gpu():
    plan = make_mixed(LOCAL_SGD)
    result = simulate(plan)

    for gpus in result.gpu_types:
        uniform = simulate(plan.replace(device=gpus.name))
        worker = simulate(make_mixed({"batch.global": 6}, [(gpus.name, 1)]))
        busy_time = result.step_time_s - gpus.idle_s
        assert busy_time == pytest.approx(worker.breakdown.compute_s, rel=1e-3)
        assert gpus.memory_peak_bytes == pytest.approx(uniform.memory_peak_bytes)


def test_efficiency_weighs_each_type_by_its_gpus_and_its_throughput_on_one_node():
    key = "cluster.groups[1].nodes"
    plan = make_mixed({"gpus_per_node": 2, "batch.global": 96})
    alone, mixed = scale(plan, {key: [0, 3]}).rows
    fast, slow = (
        simulate(make_mixed({"gpus_per_node": 2, "batch.global": 96}, [(name, 1)])).samples_per_s
        for name in (H100, A100)
    )

    assert alone["samples_per_s"] == fast
    assert mixed["efficiency"] == pytest.approx(mixed["samples_per_s"] / (fast + 3 * slow))


def test_efficiency_counts_gpus_if_the_mix_stays_the_same():
    small, large = scale(make_mixed({"batch.global": 96}), {"cluster.nodes": [4, 8]}).rows

    assert large["efficiency"] / small["efficiency"] == pytest.approx(large["speedup"] / 2)


def test_the_capacity_of_a_mix_is_the_sum_over_its_gpus():
    changes = {"gpus_per_node": 2, "batch.global": 96}
    over = {"cluster.groups[1].nodes": [1, 3], "cluster.gpus_per_node": [2, 4]}
    baseline, *_, largest = scale(make_mixed(changes), over).points
    fast, slow = (
        simulate(make_mixed(changes | {"batch.global": 48}, [(name, 1)])).samples_per_s
        for name in (H100, A100)
    )

    assert compare_capacity(baseline, largest) == pytest.approx(
        (fast + slow) / (2 * fast + 6 * slow)
    )


def test_one_type_of_a_sweep_over_devices_counts_by_its_gpus():
    over = {"cluster.device": [H100, A100]}
    first, second = scale(make_mixed(groups=[(A100, 4)]).replace(device=A100), over).points
    grouped = scale(make_mixed(groups=[(A100, 4)]), {"cluster.groups[0].device": [H100, A100]})

    assert compare_capacity(first, second) == 1
    assert compare_capacity(*grouped.points) > 2


@pytest.mark.parametrize(
    "layout",
    [{}, {"parallelism.sequence": True, "async_tensor": True}, {"recompute": "full"}],
    ids=str,
)
def test_the_tables_of_gpus_in_lockstep_add_up_to_their_times(layout):
    changes = {"gpus_per_node": 2, "tensor": 4, "sequence_length": 16384, "batch.global": 2}
    result = simulate(make_mixed(changes | layout, ((A100, 1), ("mi300x", 1))))

    assert list(iter_unexplained_times(result)) == []


def test_the_parts_of_a_pass_in_lockstep_have_the_times_of_the_slowest_gpu():
    def time_parts(slowdowns):
        job = simulate(
            make_slowed(slowdowns, {"gpus_per_node": 2, "tensor": 4})
        ).known_from.slowest.longer[0]
        sequence = next(each for each in job.timings if each.phase == "forward")
        return sum(
            item.num_calls * item.timing.compute_time for item in job.iter_timed_items(sequence)
        )

    assert time_parts([1, 3]) == pytest.approx(3 * time_parts([1, 1]))


def test_gpus_in_lockstep_wait_for_the_slowest_host_even_if_its_gpu_is_fast():
    """GH200 has the faster GPU, but its CPU launches kernels more slowly."""
    plan = make_mixed({"tensor": 2, "sequence_length": 128}, ((A100, 1), ("gh200", 1)))

    def time_host(each):
        job, _ = simulate(each).known_from.slowest.longer
        return sum(
            t.host_time for sequence, t in job.timings.items() if sequence.phase == "forward"
        )

    slow_host, fast_host = (time_host(plan.replace(device=name)) for name in ("gh200", A100))
    assert time_host(plan) == pytest.approx(slow_host)
    assert slow_host > fast_host
