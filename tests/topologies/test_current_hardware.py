"""Tests of recent accelerators: their predictions, how they are marked, and their prices."""

import pytest

from rehearsal import PlanError, catalog, simulate
from rehearsal.simulator.profiles.device_file import load_device
from rehearsal.simulator.profiles.kernel_rates.profile_fields import microbenchmark_profile_fields
from rehearsal.topologies.catalogue import device_names, read_catalogue_file
from rehearsal.topologies.price_and_carbon import hourly_price


def predict(device, nodes=1, precision="bf16"):
    cluster = {"device": device, "nodes": nodes, "gpus_per_node": 1 if device == "gb10" else 4}
    if not load_device(device).network:
        cluster["network"] = {"link": "roce-400"}
    return simulate(
        {
            "model": {"name": "llama3-8b", "layers": 4},
            "batch": {"global": 32, "micro": 1},
            "training": {"precision": precision},
            "cluster": cluster,
        }
    )


@pytest.mark.parametrize("nodes", [1, 2])
@pytest.mark.parametrize(
    ("faster", "slower"),
    [
        ("rubin", "gb300"),
        ("mi455x", "mi355x"),
        ("trainium3", "trainium2"),
        ("tpu-8t", "tpu-v6e"),
        ("tpu-v7x", "tpu-8t"),  # whose bf16 peak is lower
        ("h200", "h200-nvl"),
        ("h200-nvl", "h100-nvl"),
        ("rtx-pro-6000", "rtx-pro-6000-server"),
        ("rtx-pro-6000-server", "l40s"),
    ],
)
def test_the_better_data_sheet_gives_the_faster_step(faster, slower, nodes):
    assert 1 < predict(slower, nodes).step_time_s / predict(faster, nodes).step_time_s < 2.5


@pytest.mark.parametrize("name", ["rubin", "mi455x", "gb10", "trn3", "tpu-8t", "ascend-950dt"])
def test_an_unmeasured_device_is_marked(name):
    result = predict(name)
    assert 0.2 < result.mfu < 0.75
    assert "no microbenchmarks of this device" in result.text()
    row = next(row for row in catalog("devices") if row["name"] == load_device(name).name)
    assert row["kernel_rates"] == "no microbenchmarks"


def test_the_list_tells_measured_from_inherited_rates():
    rates = {row["name"]: row["kernel_rates"] for row in catalog("devices")}
    assert rates["rtx-pro-6000-server"] == "measured"
    assert rates["h200-nvl-141gb"] == "from h100-sxm5-80gb"


@pytest.mark.parametrize("name", ["rubin", "mi455x", "trainium3"])
def test_the_nodes_of_a_rack_share_its_fabric(name):
    assert predict(name, nodes=2).job.cluster.gpus_per_node == 8


@pytest.mark.parametrize("name", ["mi455x", "trainium3", "tpu-8t", "ascend-950dt"])
def test_fp4_units_of_other_vendors_do_not_run_nvfp4(name):
    with pytest.raises(PlanError, match="nvfp4"):
        predict(name, precision="nvfp4")


def test_efficiencies_give_the_measured_rates_at_the_listed_peaks():
    b200, b300 = load_device("b200"), load_device("b300")
    assert (b200.memory_bandwidth, b300.peak["fp4"]) == (7.7e12, 14e15)
    streaming = microbenchmark_profile_fields(b200)["memory_efficiency"]
    assert streaming * b200.memory_bandwidth == pytest.approx(6.5e12, rel=0.01)
    fields = microbenchmark_profile_fields(b300, "nvfp4")
    efficiency = fields["matrix_efficiency"] * fields["narrow_efficiency"]
    assert efficiency * b300.peak["fp4"] == pytest.approx(5.77e15, rel=0.01)


@pytest.mark.parametrize(
    "names", ["l40s pro-6000 h100 h200 b200 gb200 gb300", "b200 b300 gb300", "mi300x mi325x mi355x"]
)
def test_prices_rise_within_a_product_line(names):
    prices = [hourly_price(load_device(name).name).value for name in names.split()]
    assert prices == sorted(set(prices))


def test_prices_belong_to_devices_and_say_if_they_are_derived():
    assert read_catalogue_file("prices")["device"].keys() <= set(device_names())
    assert "derived" in hourly_price("mi300x").source
    assert "derived" not in hourly_price("b300-sxm-288gb").source
