"""Every catalogue file loads, and every number is sourced and plausible."""

import subprocess
import sys
import tomllib
from pathlib import Path
from typing import get_args

import pytest

from rehearsal import Plan, simulate, topologies
from rehearsal.simulator.profiles.device_file import load_device
from rehearsal.topologies import catalogue
from rehearsal.topologies import price_and_carbon as rental
from rehearsal.topologies.catalogue import (
    UnknownHardwareError,
    describe_devices,
    describe_links,
    device_names,
    get_link,
    link_names,
)
from rehearsal.topologies.device_schema import NumberFormat
from rehearsal.units import parse_quantity

CATALOGUE_DIR = Path(topologies.__file__).parent / "catalogue"
ENTRY_FILES = sorted(CATALOGUE_DIR.glob("*/*.toml"))
SOURCE_METHODS = {"table", "text", "derived", "assumed", "memory"}
ALLOWED_KEYS = {
    "devices": {
        *("name", "title", "aliases", "memory", "memory_bandwidth", "num_units"),
        *("fabric", "host", "profile", "peak", "source", "source_of"),
        *("architecture", "network", "adapters_per_device", "power", "peer_to_peer"),
        *("pcie", "nvlink_domain", "extrapolated", "shares_host_memory"),
    },
    "links": {
        *("name", "title", "aliases", "bandwidth", "latency", "efficiency"),
        *("cables", "board_size"),
        "kind",
        "sockets",
        *("plugin_latency", "long_latency", "has_order", "nccl_rate", "max_nics_per_gpu"),
        *("source", "source_of"),
    },
}


def read_toml(path):
    return tomllib.loads(path.read_text(encoding="utf-8"))


@pytest.mark.parametrize("path", ENTRY_FILES, ids=lambda path: path.stem)
def test_every_catalogue_number_has_a_citation(path):
    catalogue_entry = read_toml(path)
    citations = [catalogue_entry["source"], *catalogue_entry.get("source_of", {}).values()]
    for citation in citations:
        assert set(citation) <= {"name", "locator", "how", "confidence"}
        assert citation["name"]
        assert citation["locator"]
        assert citation["how"] in SOURCE_METHODS
        # A number recalled from memory must give a confidence.
        assert citation["how"] != "memory" or 0 < citation["confidence"] <= 1


@pytest.mark.parametrize("path", ENTRY_FILES, ids=lambda path: path.stem)
def test_catalogue_file_has_only_allowed_keys_and_is_named_after_its_entry(path):
    catalogue_entry = read_toml(path)
    kind = path.parent.name
    assert set(catalogue_entry) <= ALLOWED_KEYS[kind]
    assert catalogue_entry["name"] == path.stem
    for field in catalogue_entry.get("source_of", {}):
        section, _, key = field.partition(".")
        assert section in ALLOWED_KEYS[kind]
        assert not key or key in catalogue_entry[section]


CPU_SPECS = {  # cores, GHz, FLOP per cycle and core, memory channels, MT/s
    "xeon-x5570": (4, 2.93, 8, 3, 1333.3),
    "xeon-x5670": (6, 2.93, 8, 3, 1333.3),
    "xeon-e5-2450l": (8, 1.8, 16, 3, 1600),
    "xeon-e5-2670": (8, 2.6, 16, 4, 1600),
    "xeon-e5-2680-v2": (10, 2.8, 16, 4, 1866.7),
    "xeon-e5-2680-v3": (12, 2.5, 32, 4, 2133.3),
    "xeon-e5-2680-v4": (14, 2.4, 32, 4, 2400),
    "xeon-8180": (28, 2.5, 64, 6, 2666.7),
    "xeon-8380": (40, 2.3, 64, 8, 3200),
    "xeon-8480": (56, 2.0, 64, 8, 4800),
    "epyc-7742": (64, 2.25, 32, 8, 3200),
    "epyc-9654": (96, 2.4, 32, 12, 4800),
}
BOARD_SPECS = {  # MAC units, MHz, bus width in bytes, MT/s
    "anna": (2048, 5, 4, 20),
    "fpga-vc707": (64 * 7, 100, 8, 1600),
}
ACCELERATORS = sorted(set(device_names()) - CPU_SPECS.keys() - BOARD_SPECS.keys())


@pytest.mark.parametrize("name", BOARD_SPECS)
def test_board_peak_and_bandwidth_follow_from_mac_units_and_bus_width(name):
    mac_units, clock, width, transfers = BOARD_SPECS[name]
    device = load_device(name)
    (peak,) = device.peak.values()
    assert peak == pytest.approx(2 * mac_units * clock * 1e6, rel=2e-3)
    assert device.memory_bandwidth == width * transfers * 1e6


@pytest.mark.parametrize("name", CPU_SPECS)
def test_cpu_peak_and_bandwidth_follow_from_cores_and_memory_channels(name):
    num_cores, clock, flop, num_channels, transfers = CPU_SPECS[name]
    device = load_device(name)
    assert device.num_units == num_cores
    assert device.peak["fp32"] == pytest.approx(num_cores * clock * flop * 1e9)
    rate = num_channels * 8 * transfers * 1e6
    assert device.memory_bandwidth == pytest.approx(rate, rel=2e-3)
    # Modules of 4 to 64 GiB, equal on all channels.
    assert device.memory / num_channels / 2**30 in {4, 8, 16, 32, 64}


@pytest.mark.parametrize("name", ACCELERATORS)
def test_device_peak_memory_and_bandwidth_are_in_plausible_ranges(name):
    device = load_device(name)
    assert device.name == name
    assert set(device.peak) <= set(get_args(NumberFormat))
    assert device.peak
    # From DianNao and the M2090 to the MI455X in fp4; a wrong prefix falls outside.
    assert all(4e11 < rate < 5e16 for rate in device.peak.values())
    assert 2e9 < device.memory < 1e12
    assert 1e11 < device.memory_bandwidth < 3e13
    assert 0 <= device.num_units < 400
    # Seconds to read the whole memory: 3 to 100 ms in every generation, except with LPDDR.
    limit = 0.51 if device.shares_host_memory else 0.15
    assert 3e-3 < device.memory / device.memory_bandwidth < limit
    assert device.source


@pytest.mark.parametrize("name", device_names())
def test_lower_precision_formats_are_not_slower(name):
    peak = load_device(name).peak
    rates = [
        peak[number_format]
        for number_format in get_args(NumberFormat)[:-2]
        if number_format in peak
    ]
    assert rates == sorted(rates)
    if name != "gaudi3":  # whose fp16 is slower
        assert peak.get("bf16", 0) in {0, peak.get("fp16", peak.get("bf16"))}


@pytest.mark.parametrize("name", link_names())
def test_link_bandwidth_latency_and_efficiency_are_in_plausible_ranges(name):
    link = get_link(name)
    assert link.name == name
    assert 1e8 < link.bandwidth < 2e12
    assert 5e-7 < link.latency < 1e-4
    assert 0 < link.efficiency <= 1
    assert link.source


@pytest.mark.parametrize(
    "path", sorted((CATALOGUE_DIR / "devices").glob("*.toml")), ids=lambda path: path.name
)
def test_links_named_by_a_device_are_in_the_catalogue(path):
    catalogue_entry = read_toml(path)
    assert {catalogue_entry["fabric"], catalogue_entry["host"]} <= set(link_names())


@pytest.mark.parametrize(
    ("name", "number_format", "rate"),
    [
        ("gtx-580", "fp32", 1.5811e12),
        ("gtx-680", "fp32", 3.09043e12),
        ("k20", "fp32", 3.524e12),
        ("k40", "fp32", 4.291e12),
        ("k80", "fp32", 4.368e12),
        ("p100-sxm2-16gb", "fp16", 21.22e12),
        ("v100-sxm2-16gb", "fp16", 125e12),
        ("a100-sxm4-80gb", "bf16", 312e12),
        ("h100-sxm5-80gb", "bf16", 989e12),
        ("b200-sxm-180gb", "bf16", 2250e12),
        ("tpu-v4", "bf16", 275e12),
    ],
)
def test_peak_flops_match_data_sheets(name, number_format, rate):
    assert load_device(name).peak[number_format] == rate


@pytest.mark.parametrize(
    ("name", "bandwidth"),
    [
        ("ethernet-10", 1.25e9),
        ("infiniband-fdr", 6.818125e9),
        ("infiniband-hdr", 25e9),
        ("pcie-3-x16", 15.75e9),
        ("nvlink-3", 300e9),
        ("nvlink-5", 900e9),
    ],
)
def test_link_bandwidth_per_direction_matches_standards(name, bandwidth):
    assert get_link(name).bandwidth == bandwidth


def test_link_efficiency_matches_protocol_overhead():
    # Each efficiency is written to four digits, PCIe's to three.
    assert get_link("ethernet-10").efficiency == pytest.approx(1448 / 1538, abs=5e-5)
    assert get_link("roce-100").efficiency == pytest.approx(4096 / 4178, abs=5e-5)
    assert get_link("pcie-3-x16").efficiency == pytest.approx(256 / 280, abs=5e-4)
    assert get_link("qpi").efficiency == pytest.approx(6 / 19.2, abs=5e-5)
    assert get_link("upi").efficiency == pytest.approx(10 / 20.8, abs=5e-5)


def test_catalogue_contains_common_devices_and_links():
    devices = "gtx-580 gtx-680 gtx-980 gtx-1080-ti k20 k20x k40 k80 m40 p40 p100 v100"
    devices += " titan-x-maxwell titan-x-pascal v100-32gb a100 a100-40gb a100-pcie h100"
    devices += " h100-pcie h200 h800 gh200 b200 gb200 mi250x mi300x l40s rtx-3090"
    devices += " rtx-4090 tpu-v2 tpu-v3 tpu-v4 tpu-v5e tpu-v5p"
    links = "qpi upi xgmi-mi300x"
    links += "".join(f" nvlink-{n}" for n in range(1, 6))
    links += "".join(f" pcie-{n}-x16" for n in range(2, 7))
    links += "".join(f" ethernet-{n}" for n in (1, 10, 25, 40, 50, 100, 200, 400, 800))
    links += "".join(f" infiniband-{n}dr" for n in "sdqfehnx")
    assert all(load_device(name) for name in devices.split())
    assert all(get_link(name) for name in links.split())


def test_mi250x_gcd_is_half_of_the_board():
    board, die = load_device("mi250x"), load_device("mi250x-gcd")
    assert die.peak == {kind: rate / 2 for kind, rate in board.peak.items()}
    assert die.memory == board.memory / 2
    assert die.memory_bandwidth == board.memory_bandwidth / 2
    assert die.num_units * 2 == board.num_units


def test_usual_alias_is_found_without_parsing_other_devices(monkeypatch):
    names, read = [], catalogue.read_catalogue_file
    monkeypatch.setattr(
        catalogue, "read_catalogue_file", lambda kind, name: names.append(name) or read(kind, name)
    )
    assert catalogue._find_entry("devices", "h100")["name"] == "h100-sxm5-80gb"
    assert all(name.startswith("h100") for name in names)


def test_alias_gives_same_device_or_link_as_full_name():
    assert load_device("a100") == load_device("a100-sxm4-80gb")
    assert get_link("pcie-3") == get_link("pcie-3-x16")


@pytest.mark.parametrize("kind", ["devices", "links"])
def test_aliases_are_unambiguous(kind):
    entries = [read_toml(path) for path in (CATALOGUE_DIR / kind).glob("*.toml")]
    names = [catalogue_entry["name"] for catalogue_entry in entries]
    aliases = [alias for catalogue_entry in entries for alias in catalogue_entry["aliases"]]
    assert len({*names, *aliases}) == len(names) + len(aliases)


def test_unknown_device_suggests_similar_names():
    with pytest.raises(UnknownHardwareError) as error:
        load_device("a100-sxm4-81gb")
    assert str(error.value).startswith(
        "unknown device 'a100-sxm4-81gb'; did you mean 'a100-sxm4-80gb' or "
    )
    assert str(error.value).endswith("'simulate list devices' lists them all")


def test_unknown_link_without_similar_name_has_no_suggestion():
    with pytest.raises(UnknownHardwareError) as error:
        get_link("tachyons")
    assert str(error.value) == ("unknown link 'tachyons'; 'simulate list links' lists them all")


@pytest.mark.parametrize("name", ["", ".", "../links/qpi", "/etc/passwd"])
def test_device_name_is_not_treated_as_a_path(name):
    with pytest.raises(UnknownHardwareError):
        load_device(name)


@pytest.mark.parametrize(
    ("name", "gibibytes"),
    [
        ("h100-sxm5-80gb", 79.6),
        ("h200-sxm-141gb", 140.4),
        ("h20-141gb", 140.4),
        ("gh200-144gb", 143.4),
        ("h20", 95.6),
        ("gh200", 95.6),
        ("b200-sxm-180gb", 179.1),
        ("a100-sxm4-40gb", 39.6),
        ("v100-sxm2-32gb", 31.7),
        ("rtx-3090", 23.7),
        ("mi300x", 192.0),
    ],
)
def test_device_memory_matches_driver_reported_capacity(name, gibibytes):
    assert load_device(name).memory / 2**30 == pytest.approx(gibibytes, abs=0.06)


def test_listing_has_one_row_per_device_and_link_with_formatted_rates():
    devices, links = describe_devices(), describe_links()
    assert [row["name"] for row in devices] == list(device_names())
    assert [row["name"] for row in links] == list(link_names())
    row = next(row for row in devices if row["name"] == "k20")
    assert row["peak"] == "fp32 3.52 TFLOP/s"
    assert row["memory bandwidth"] == "208 GB/s"
    assert row["memory_bandwidth_bytes_per_s"] == 208e9
    assert row["peak_flop_per_s"] == {"fp32": 3.524e12}
    row = next(row for row in links if row["name"] == "infiniband-hdr")
    assert parse_quantity(row["bandwidth"], "B/s") == 25e9


def test_ethernet_links_are_sorted_by_bandwidth():
    ethernets = [name for name in link_names() if name.startswith("ethernet-")]
    rates = [get_link(name).bandwidth for name in ethernets]
    assert rates == sorted(rates)


def test_device_lookup_parses_one_file_without_importing_numpy_or_simpy():
    script = (
        "import sys, tomllib\n"
        "parsed, loads = [], tomllib.loads\n"
        "tomllib.loads = lambda text: parsed.append(text) or loads(text)\n"
        "from rehearsal.topologies.catalogue import get_builtin_device\n"
        "get_builtin_device('a100-sxm4-80gb')\n"
        "assert len(parsed) == 1, len(parsed)\n"
        "heavy = {'numpy', 'networkx', 'simpy'} & set(sys.modules)\n"
        "assert not heavy, heavy\n"
    )
    subprocess.run([sys.executable, "-c", script], check=True, cwd=CATALOGUE_DIR.parent.parent)


@pytest.mark.parametrize(
    "name",
    [
        *("a10g", "A10", "l40", "H100 NVL", "RTX A5000", "RTX 6000 Ada"),
        *("RTX PRO 6000", "gb300", "mi350x", "Gaudi 3", "trainium2"),
    ],
)
def test_common_cloud_gpus_give_plausible_mfu(name):
    cluster = {"device": name, "gpus_per_node": 2}
    plan_data = {"model": {"name": "gpt2"}, "batch": {"global": 8}, "cluster": cluster}
    assert 0.005 < simulate(Plan.from_mapping(plan_data)).mfu < 0.8


def test_all_rental_prices_share_one_citation_and_date():
    prices = [price for name in device_names() if (price := rental.hourly_price(name))]
    assert len({(price.date, price.source.split(";")[0]) for price in prices}) == 1


def test_grace_host_link_is_c2c_and_nic_link_is_pcie():
    for name in ("gh200", "gb200", "gb300"):
        assert get_link(load_device(name).host).bandwidth == 450e9
        assert get_link(load_device(name).pcie_link_name).kind == "pcie"
