"""Devices in files that a plan names, in the catalogue's own format."""

import re
from pathlib import Path

import pytest

from rehearsal import Plan, simulate, topologies
from rehearsal.simulator.errors import PlanError
from rehearsal.topologies.catalogue import device, device_names

ROOT = Path(__file__).parents[2]
DEVICES = Path(topologies.__file__).parent / "catalogue" / "devices"
PLAN = """
[model]
name = "resnet50"

[batch]
global = 16
micro = 16

[cluster]
device = "DEVICE"
"""
SHEET = """\
name = "my-gpu"
memory = "96 GB"
memory_bandwidth = "4 TB/s"
fabric = "nvlink-4"

[peak]
fp32 = "44 TFLOP/s"
bf16 = "148 TFLOP/s"
"""


@pytest.fixture
def faults_of(tmp_path):
    """A function from a data sheet to what a plan that names it is told."""
    plan = tmp_path / "plan.toml"
    plan.write_text(PLAN.replace("DEVICE", "my-gpu.toml"), encoding="utf-8")

    def told(sheet):
        (tmp_path / "my-gpu.toml").write_text(sheet, encoding="utf-8")
        with pytest.raises(PlanError) as caught:
            Plan.load(plan)
        assert {fault.key for fault in caught.value.faults} == {"cluster.device"}
        return [fault.problem for fault in caught.value.faults]

    return told


@pytest.mark.parametrize("name", device_names())
def test_a_file_of_the_catalogue_is_the_same_device_by_its_path(name):
    assert device(str(DEVICES / f"{name}.toml")) == device(name)


def test_a_sheet_beside_the_plan_is_priced_as_the_catalogue_s(tmp_path):
    sheet = (DEVICES / "h100-sxm5-80gb.toml").read_text(encoding="utf-8")
    (tmp_path / "my-gpu.toml").write_text(sheet, encoding="utf-8")
    times = []
    for name in ("my-gpu.toml", "h100-sxm5-80gb"):
        plan = tmp_path / "plan.toml"
        plan.write_text(PLAN.replace("DEVICE", name), encoding="utf-8")
        times.append(simulate(Plan.load(plan)).step_time_s)
    assert times[0] == times[1]


def test_sheets_of_servers_and_of_slow_nodes_are_beside_the_plan_too(tmp_path):
    (tmp_path / "my-gpu.toml").write_text(SHEET, encoding="utf-8")
    text = PLAN.replace("DEVICE", "h100").replace("micro = 16", "micro = 128")
    text = text.replace("global = 16", "global = 256")  # few images wait for the host
    text += """nodes = 2
stragglers = [{ nodes = [1], device = "my-gpu.toml" }]

[cluster.network]
link = "infiniband-hdr"

[synchronization]
scheme = "asynchronous"
dedicated_servers = true
server_device = "my-gpu.toml"
"""
    (tmp_path / "plan.toml").write_text(text, encoding="utf-8")
    fast, slow = simulate(Plan.load(tmp_path / "plan.toml")).run.paces
    assert fast.steps > slow.steps


def test_a_sheet_needs_no_profile_and_no_source(tmp_path):
    path = tmp_path / "my-gpu.toml"
    path.write_text(SHEET, encoding="utf-8")
    found = device(str(path))
    assert found.memory == 96e9
    assert found.peak == {"fp32": 44e12, "bf16": 148e12}
    assert found.profile == "generic"
    assert "my-gpu.toml" in found.source


@pytest.mark.parametrize(
    ("right", "wrong", "place", "words"),
    [
        ('"96 GB"', "96", "2:1: memory: ", "'96 GB'"),
        ('"96 GB"', '"0 GB"', "2:1: memory: ", "zero"),
        ("memory_bandwidth", "memory_bandwith", "3:1: ", "'memory_bandwidth'?"),
        ('memory = "96 GB"', "", "1:1: memory: is missing", 'memory = "80 GB"'),
        ("nvlink-4", "nvlnk-4", "4:1: fabric: ", "'nvlink-4'"),
        ("fp32 =", "fp23 =", "7:1: peak.fp23: unknown key", "'fp32'?"),
        ("44 TFLOP/s", "44 TB/s", "7:1: peak.fp32: ", "TFLOP/s"),
        ("[peak]", 'profile = "h10"\n[peak]', "6:1: profile: ", "'h100'?"),
        ("[peak]", "num_units = 1.5\n[peak]", "6:1: num_units: ", "an integer"),
        ("[peak]", "peer_to_peer = false\n[peak]", "6:1: peer_to_peer: ", "host = "),
        ('"nvlink-4"', "nvlink-4", "4:10: syntax: ", 'fabric = "nvlink-4"'),
    ],
)
def test_a_fault_has_its_place_in_the_sheet(faults_of, right, wrong, place, words):
    assert right in SHEET
    told = faults_of(SHEET.replace(right, wrong, 1))
    assert any(line.startswith(f"my-gpu.toml:{place}") and words in line for line in told), told


def test_all_faults_are_told_at_once(faults_of):
    sheet = SHEET.replace('"96 GB"', "96").replace("nvlink", "link").replace("fp32", "")
    assert len(faults_of(sheet.replace(' = "44', 'fp7 = "44'))) == 3


def test_a_file_of_something_else_is_no_sheet(faults_of):
    (told,) = faults_of("[batch]\nglobal = 4\n")
    assert "my-gpu.toml does not define a device" in told
    assert "memory_bandwidth" in told


def test_the_example_in_the_manual_is_a_device_and_a_plan(tmp_path):
    page = (ROOT / "docs" / "calibration.md").read_text(encoding="utf-8")
    section = page.partition("## A device from a data sheet")[2]
    sheet, plan = re.findall(r"```toml\n(.*?)```", section, re.DOTALL)[:2]
    (tmp_path / "h20.toml").write_text(sheet, encoding="utf-8")
    (tmp_path / "plan.toml").write_text(plan, encoding="utf-8")
    answer = simulate(Plan.load(tmp_path / "plan.toml"))
    # No device is faster than its peak: 6 FLOP a parameter and token at the least.
    tokens = 64 * 8192
    assert answer.step_time_s > 6 * 7.5e9 * tokens / (8 * 148e12)
