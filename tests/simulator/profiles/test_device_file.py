"""Custom devices from data sheet files in the catalogue's format."""

import re
from pathlib import Path

import pytest

from rehearsal import Plan, simulate, topologies
from rehearsal.simulator.errors import PlanError
from rehearsal.simulator.profiles.device_file import load_device
from rehearsal.topologies.catalogue import device_names
from tests.paths import ROOT

DEVICES_DIR = Path(topologies.__file__).parent / "catalogue" / "devices"
PLAN_TEMPLATE = """
[model]
name = "resnet50"

[batch]
global = 16
micro = 16

[cluster]
device = "DEVICE"
"""
DATA_SHEET = """\
name = "my-gpu"
memory = "96 GB"
memory_bandwidth = "4 TB/s"
fabric = "nvlink-4"

[peak]
fp32 = "44 TFLOP/s"
bf16 = "148 TFLOP/s"
"""


@pytest.fixture
def get_sheet_errors(tmp_path):
    """Return a function that lists the errors of a plan that uses a data sheet."""
    plan = tmp_path / "plan.toml"
    plan.write_text(PLAN_TEMPLATE.replace("DEVICE", "my-gpu.toml"), encoding="utf-8")

    def load_errors(sheet):
        (tmp_path / "my-gpu.toml").write_text(sheet, encoding="utf-8")
        with pytest.raises(PlanError) as caught:
            Plan.load(plan)
        assert {issue.key for issue in caught.value.faults} == {"cluster.device"}
        return [issue.problem for issue in caught.value.faults]

    return load_errors


@pytest.mark.parametrize("name", device_names())
def test_catalogue_file_loaded_by_path_equals_named_device(name):
    assert load_device(str(DEVICES_DIR / f"{name}.toml")) == load_device(name)


def test_data_sheet_next_to_plan_predicts_same_time_as_catalogue(tmp_path):
    sheet = (DEVICES_DIR / "h100-sxm5-80gb.toml").read_text(encoding="utf-8")
    (tmp_path / "my-gpu.toml").write_text(sheet, encoding="utf-8")
    times = []
    for name in ("my-gpu.toml", "h100-sxm5-80gb"):
        plan = tmp_path / "plan.toml"
        plan.write_text(PLAN_TEMPLATE.replace("DEVICE", name), encoding="utf-8")
        times.append(simulate(Plan.load(plan)).step_time_s)
    assert times[0] == times[1]


def test_server_and_straggler_data_sheets_resolve_relative_to_plan(tmp_path):
    (tmp_path / "my-gpu.toml").write_text(DATA_SHEET, encoding="utf-8")
    text = PLAN_TEMPLATE.replace("DEVICE", "h100").replace("micro = 16", "micro = 128")
    text = text.replace("global = 16", "global = 256")  # small batches are launch-bound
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
    fast, slow = simulate(Plan.load(tmp_path / "plan.toml")).run.worker_rates
    assert fast.steps_per_s > slow.steps_per_s


def test_calibration_profile_and_citation_are_optional_in_data_sheet(tmp_path):
    path = tmp_path / "my-gpu.toml"
    path.write_text(DATA_SHEET, encoding="utf-8")
    custom_device = load_device(str(path))
    assert custom_device.memory == 96e9
    assert custom_device.peak == {"fp32": 44e12, "bf16": 148e12}
    assert custom_device.profile == "generic"
    assert "my-gpu.toml" in custom_device.source


@pytest.mark.parametrize(
    ("valid_text", "invalid_text", "location", "hint"),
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
def test_data_sheet_error_reports_line_and_hint(
    get_sheet_errors, valid_text, invalid_text, location, hint
):
    assert valid_text in DATA_SHEET
    errors = get_sheet_errors(DATA_SHEET.replace(valid_text, invalid_text, 1))
    assert any(line.startswith(f"my-gpu.toml:{location}") and hint in line for line in errors), (
        errors
    )


def test_all_data_sheet_errors_are_reported_together(get_sheet_errors):
    sheet = DATA_SHEET.replace('"96 GB"', "96").replace("nvlink", "link").replace("fp32", "")
    assert len(get_sheet_errors(sheet.replace(' = "44', 'fp7 = "44'))) == 3


def test_unrelated_toml_file_is_rejected_as_data_sheet(get_sheet_errors):
    (error,) = get_sheet_errors("[batch]\nglobal = 4\n")
    assert "my-gpu.toml does not define a device" in error
    assert "memory_bandwidth" in error


def test_data_sheet_example_in_docs_gives_step_time_above_compute_bound(tmp_path):
    page = (ROOT / "docs" / "calibration.md").read_text(encoding="utf-8")
    section = page.partition("## A device from a data sheet")[2]
    sheet, plan = re.findall(r"```toml\n(.*?)```", section, re.DOTALL)[:2]
    (tmp_path / "h20.toml").write_text(sheet, encoding="utf-8")
    (tmp_path / "plan.toml").write_text(plan, encoding="utf-8")
    result = simulate(Plan.load(tmp_path / "plan.toml"))
    # Lower bound: 6 FLOP per parameter and token at peak FLOP/s.
    tokens = 64 * 8192
    assert result.step_time_s > 6 * 7.5e9 * tokens / (8 * 148e12)
