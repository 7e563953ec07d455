"""Memory, price, power and peak FLOP/s follow the GPU type of each node."""

import pytest

from rehearsal import Plan, simulate
from rehearsal.simulator.errors import PlanError
from rehearsal.simulator.output.reporting.summary import format_heading, format_memory_fit
from rehearsal.simulator.prediction.freeze import freeze_plan
from rehearsal.simulator.prediction.sweeping.methods import predict_metrics
from rehearsal.simulator.profiles.device_file import load_device
from rehearsal.topologies import price_and_carbon

H100, A100, A100_40GB = "h100-sxm5-80gb", "a100-sxm4-80gb", "a100-sxm4-40gb"
SHARDED = {"batch.micro": 1, "parallelism.zero": 3}


def make_plan(changes=None, *, device_by_node=None):
    """Build Llama 3 8B on two H100 nodes; `device_by_node` replaces their GPUs."""
    node_overrides = [
        {"nodes": [node], "device": name} for node, name in (device_by_node or {}).items()
    ]
    sections = {
        "model": {"name": "llama3-8b"},
        "batch": {"global": 32},
        "cluster": {"device": H100, "nodes": 2, "gpus_per_node": 8},
        "run": {"tokens": 1e11, "region": price_and_carbon.region_names()[0]},
    }
    sections["cluster"] |= {"stragglers": node_overrides} if node_overrides else {}
    return Plan.model_validate(sections).replace(changes or {})


def simulate_plan(*args, **kwargs):
    return simulate(make_plan(*args, **kwargs), engine="analytical")


def share_of_tdp(result):
    """Return the mean power ÷ TDP. The few steps that failures repeat are left out."""
    busy = result.cost.goodput * result.breakdown.compute_s / result.step_time_s
    return busy + 0.2 * (1 - busy)


def test_overriding_every_nodes_gpu_matches_a_uniform_cluster_of_that_gpu():
    mixed = simulate_plan(SHARDED, device_by_node={0: A100, 1: A100})
    homogeneous = simulate_plan({**SHARDED, "cluster.device": A100})
    assert mixed.memory == homogeneous.memory
    assert mixed.memory_device == homogeneous.memory_device
    # Only the links are still those of H100 nodes.
    step_time_ratio = mixed.step_time_s / homogeneous.step_time_s
    assert step_time_ratio == pytest.approx(1, rel=0.05)
    assert mixed.mfu * step_time_ratio == pytest.approx(homogeneous.mfu)
    assert mixed.device_flop_per_s * step_time_ratio == pytest.approx(homogeneous.device_flop_per_s)
    for name in ("money", "energy_j", "carbon_kg"):
        rate = getattr(homogeneous.cost, name) / homogeneous.cost.time_s
        rate *= 1 if name == "money" else share_of_tdp(mixed) / share_of_tdp(homogeneous)
        assert getattr(mixed.cost, name) / mixed.cost.time_s == pytest.approx(rate, rel=1e-4)


def test_mixed_nodes_sum_their_prices_power_and_peak_flops():
    result, homogeneous = simulate_plan(SHARDED, device_by_node={1: A100}), simulate_plan(SHARDED)
    devices, cost = [load_device(name) for name in (H100, A100)], result.cost
    hourly_price = sum(8 * price_and_carbon.hourly_price(device.name).value for device in devices)
    assert cost.money == pytest.approx(hourly_price * cost.time_s / 3600)
    watts = sum(8 * device.power for device in devices)
    assert 16 * cost.power_w == pytest.approx(watts * share_of_tdp(result), rel=0.01)
    assert cost.energy_j == pytest.approx(16 * cost.power_w * 1.5 * 1.2 * cost.time_s)
    flop = 16 * homogeneous.device_flop_per_s * homogeneous.step_time_s
    peak = sum(8 * device.peak["bf16"] for device in devices)
    assert result.mfu == pytest.approx(flop / result.step_time_s / peak)
    assert f"1 node x 8 {H100} + 1 node x 8 {A100}" in format_heading(result)


def test_one_device_without_a_price_makes_the_cost_unknown():
    fp16 = {**SHARDED, "training.precision": "fp16"}
    unpriced = {1: "a10"}
    assert simulate_plan(fp16, device_by_node=unpriced).cost.money is None
    assert simulate_plan({**fp16, "run.price": 2}, device_by_node=unpriced).cost.price == 2


@pytest.mark.parametrize(
    "changes",
    [
        {},
        SHARDED,
        {
            **SHARDED,
            "synchronization.scheme": "local-sgd",
            "synchronization.workers": 2,
            "synchronization.period": 4,
        },
    ],
)
def test_status_is_out_of_memory_if_one_node_has_too_small_a_gpu(changes):
    assert simulate_plan(changes).status == "completed"
    result = simulate_plan(changes, device_by_node={0: A100_40GB})
    report = result.to_json()
    assert (report["status"], report["fits"]) == ("out_of_memory", "no")
    assert report["memory_device"] == A100_40GB
    capacity = load_device(A100_40GB).memory
    assert report["memory_capacity_bytes"] == capacity
    assert f"of {capacity / 2**30:.1f} GiB" in format_memory_fit(result)
    assert predict_metrics(freeze_plan(result.plan), "analytical").memory_capacity_bytes == capacity
    assert report["remedy"]["memory_peak_bytes"] <= capacity


def test_oom_advice_makes_the_plan_fit_on_the_smaller_gpu():
    change = simulate_plan(SHARDED, device_by_node={0: A100_40GB}).to_json()["remedy"]["change"]
    assert simulate_plan({**SHARDED, **change}, device_by_node={0: A100_40GB}).status == "completed"


def test_small_gpu_runs_out_of_memory_on_the_first_pipeline_stages_but_not_the_last():
    pipelined = {"batch.micro": 1, "parallelism.pipeline": 4, "parallelism.zero": 1}
    pipelined |= {"model.sequence_length": 6144}
    small_first, small_last = (
        simulate_plan(pipelined, device_by_node={node: A100_40GB}) for node in (0, 1)
    )
    assert (small_first.status, small_first.memory_rank) == ("out_of_memory", 0)
    assert (small_last.status, small_last.memory_device.name) == ("completed", A100_40GB)
    assert small_last.memory_rank >= 2


def test_fp8_raises_if_any_node_has_a_gpu_without_fp8():
    with pytest.raises(PlanError, match=f"{A100} does not support fp8"):
        make_plan({"training.precision": "fp8"}, device_by_node={0: A100})


@pytest.mark.parametrize("scheme", ["parameter-server", "asynchronous"])
def test_dedicated_parameter_servers_add_to_price_and_power(scheme):
    def hourly_cost_and_power(**keys):
        changes = {f"synchronization.{key}": value for key, value in keys.items()}
        changes |= {"synchronization.scheme": scheme, "model.name": "gpt2-xl"}
        cost = simulate_plan(changes).cost
        node_watts = 16 * cost.power_w * 1.5 * 1.2
        return cost.money / cost.time_s * 3600, cost.energy_j / cost.time_s - node_watts

    hourly_price, watts = hourly_cost_and_power()
    assert hourly_price == pytest.approx(16 * price_and_carbon.hourly_price(H100).value)
    for num_servers in (1, 2):
        with_servers = hourly_cost_and_power(dedicated_servers=True, servers=num_servers)
        server_watts = num_servers * 0.5 * 8 * 700 * 1.2
        assert with_servers == pytest.approx(
            (hourly_price * (1 + num_servers / 16), watts + server_watts)
        )


def test_server_price_and_server_power_keys_set_the_parameter_server_cost():
    server_keys = {"synchronization.scheme": "parameter-server", "model.name": "gpt2-xl"}
    server_keys |= {"synchronization.dedicated_servers": True, "run.cooling": 0}
    cost = simulate_plan({**server_keys, "run.server_price": 3, "run.server_power": "1 kW"}).cost
    hourly_price = 16 * price_and_carbon.hourly_price(H100).value + 2 * 3
    assert cost.money == pytest.approx(hourly_price * cost.time_s / 3600)
    assert cost.energy_j == pytest.approx((16 * cost.power_w * 1.5 + 2000) * cost.time_s)


def test_automatic_defaults_fit_the_smallest_device():
    short_sequences = {"model.sequence_length": 2048, "batch.global": 64}
    assert simulate_plan(short_sequences).memory_peak_bytes > load_device(A100_40GB).memory
    result = simulate_plan(short_sequences, device_by_node={0: A100_40GB})
    assert (result.status, result.memory_device.name) == ("completed", A100_40GB)
    assert result.job.plan.batch.micro == result.plan.batch.micro
