"""Desktop GPUs and the cables between them, against physical bounds and their neighbours."""

from itertools import permutations

import pytest

from rehearsal import Plan, catalog, simulate
from rehearsal.calibration.nccl_tests.cluster_inference import match_catalogue_device
from rehearsal.simulator.output.reporting.key_words import label_value
from rehearsal.simulator.profiles.device_file import load_device
from rehearsal.simulator.profiles.profile import split_fit_name
from rehearsal.topologies.catalogue import device_names, get_link

GEFORCE = [name for name in device_names() if name.startswith(("rtx-3", "rtx-4", "rtx-5"))]
SMALL_GEFORCE = [name for name in GEFORCE if not name.endswith("90")]
JOB = {
    "model": {"name": "gpt2-medium"},
    "batch": {"global": 4, "micro": 4},
    "cluster": {"device": "rtx-3060"},
}


def find_bus_bandwidth(device, link, algorithm="ring", **network):
    cluster = {"device": device, "nodes": 4, "gpus_per_node": 1}
    plan = {
        "collective": {"pattern": "all-reduce", "size": "1 GiB", "algorithm": algorithm},
        "cluster": cluster | {"network": {"link": link, **network}},
    }
    return 2 * 3 / 4 * 2**30 / simulate(plan).prediction.time_s


@pytest.mark.parametrize(
    ("algorithm", "network"),
    [
        ("bidirectional-ring", {"topology": "ring"}),
        ("ring", {"nics_per_node": 2}),
        ("ring", {"nics_per_node": 2, "topology": "star"}),
        ("ring", {"nics_per_node": 2, "topology": "leaf-spine"}),
    ],
)
def test_both_ports_of_a_dgx_spark_share_eight_pcie_lanes(algorithm, network):
    one_port = find_bus_bandwidth("gb10", "roce-200")
    assert one_port < find_bus_bandwidth("gb10", "roce-200", algorithm, **network) <= 31.5e9


def test_one_port_of_a_dgx_spark_reaches_what_was_measured():
    # NVIDIA/dgx-spark-playbooks, pull request 103.
    assert find_bus_bandwidth("gb10", "roce-200") == pytest.approx(23.74e9, rel=0.1)


@pytest.mark.parametrize(
    ("link", "gbit_per_s"), [("2.5gbe", 2.35), ("usb4", 9), ("thunderbolt-intel", 17.7)]
)
@pytest.mark.parametrize("network", [{}, {"topology": "ring"}])
def test_ring_stays_just_below_the_reported_rate_of_its_cable(link, gbit_per_s, network):
    reached = find_bus_bandwidth("strix-halo", link, **network) * 8 / 1e9
    assert 0.85 * gbit_per_s < reached < 1.005 * gbit_per_s


@pytest.mark.parametrize("name", SMALL_GEFORCE)
def test_geforce_has_the_rates_of_its_generation_at_a_plausible_clock(name):
    card, largest = load_device(name), load_device(f"{name[:5]}090")
    ratios = {key: rate / card.peak["fp32"] for key, rate in card.peak.items()}
    expected = {key: rate / largest.peak["fp32"] for key, rate in largest.peak.items()}
    assert ratios == pytest.approx(expected, rel=0.01)
    clock, largest_clock = (gpu.peak["fp32"] / gpu.num_units / 256 for gpu in (card, largest))
    assert clock == pytest.approx(largest_clock, rel=0.1)
    assert 7.5 < card.memory / 2**30 < 16
    assert not card.peer_to_peer
    is_narrow = name[4:8] in {"3050", "4060", "5050", "5060"}
    assert card.host == card.fabric == largest.host.replace("x16", "x8" if is_narrow else "x16")


def test_smaller_geforce_of_a_generation_is_not_faster():
    results = {name: simulate(Plan(**JOB).replace(device=name)) for name in GEFORCE}
    assert all(0.2 < result.mfu < 1 for result in results.values())
    for a, b in permutations(map(load_device, GEFORCE), 2):
        is_smaller = a.peak["bf16"] <= b.peak["bf16"] and a.memory_bandwidth <= b.memory_bandwidth
        if is_smaller and a.architecture == b.architecture:
            assert results[a.name].step_time_s >= results[b.name].step_time_s, (a.name, b.name)


def test_desktop_gpus_are_listed_as_unmeasured():
    rates = {row["name"]: row["kernel_rates"] for row in catalog("devices")}
    assert {rates[name] for name in (*SMALL_GEFORCE, "strix-halo-8060s")} == {"no microbenchmarks"}


@pytest.mark.parametrize(
    ("text", "name"),
    [
        ("NVIDIA GeForce RTX 3060", "rtx-3060-12gb"),
        ("NVIDIA GeForce RTX 4060 Ti", "rtx-4060-ti-8gb"),
        ("NVIDIA GeForce RTX 4070 Ti SUPER", "rtx-4070-ti-super"),
        ("NVIDIA GeForce RTX 4070 Laptop GPU", ""),
        ("AMD Radeon 8060S", "strix-halo-8060s"),
        ("Radeon 8060S Graphics", "strix-halo-8060s"),
        ("5060ti 16GB", "rtx-5060-ti-16gb"),
    ],
)
def test_drivers_name_is_recognized(text, name):
    assert match_catalogue_device(text) == name


def test_dot_in_a_links_name_does_not_start_a_protocol():
    name = get_link("2.5gbe").name
    assert split_fit_name(name) == (name, "")
    assert split_fit_name(f"{name}.ll128") == (name, "ll128")


def test_sweep_labels_a_cards_number_as_a_name():
    assert label_value("cluster.device", 3060) == "3060"
