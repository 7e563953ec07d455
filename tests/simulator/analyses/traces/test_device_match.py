"""Tests of matching the GPUs that CUDA and ROCm report with the catalogue.

Names are from the list in NVIDIA's open kernel modules (595.45.04). Rows with sizes are from public
output of `torch.cuda.get_device_properties`.
"""

from dataclasses import replace

import pytest

from rehearsal.simulator.analyses.traces.device_match import (
    describe_other_device,
    find_catalogue_device,
)
from rehearsal.simulator.analyses.traces.traced_step import TracedDevice
from rehearsal.simulator.profiles.device_file import load_device
from rehearsal.topologies.catalogue import device_names

# Name, SMs, MiB, and the devices that it may be.
REPORTED = [
    ("NVIDIA H100 80GB HBM3", 132, 81079, "h100"),
    ("NVIDIA H100 PCIe", 114, 81008, "h100-pcie"),
    ("NVIDIA H20", 78, 97285, "h20"),
    ("NVIDIA H200", 132, 143156, "h200"),
    ("NVIDIA B200", 148, 182631, "b200"),
    ("NVIDIA A100-SXM4-80GB", 108, 81920, "a100"),
    ("NVIDIA A100-PCIE-40GB", 108, 40326, "a100-pcie-40gb"),
    ("NVIDIA A100 80GB PCIe MIG 1g.10gb", 14, 9728, ""),
    ("NVIDIA A10G", 80, 22587, "a10g"),
    ("NVIDIA L40S", 142, 45589, "l40s"),
    ("NVIDIA RTX A5000", 64, 24114, "a5000"),
    ("NVIDIA RTX A6000", 84, 48676, "a6000"),
    ("NVIDIA RTX PRO 6000 Blackwell Server Edition", 188, 97250, "rtx-pro-6000-server"),
    ("NVIDIA GeForce RTX 4090", 128, 24563, "4090"),
    ("NVIDIA GeForce RTX 3060", 28, 11938, "3060-12gb"),
    ("NVIDIA GeForce RTX 3080", 68, 10240, "3080-10gb 3080-12gb"),  # within the tolerances
    ("NVIDIA GeForce RTX 5060 Ti", 36, 15848, "5060-ti-16gb"),
    ("Radeon 8060S Graphics", 20, 64038, "strix-halo"),
    ("NVIDIA GB10", None, 124610, "gb10"),
    ("Tesla P100-PCIE-16GB", 56, 16280, "p100-pcie"),
    ("Tesla V100-SXM2-16GB", 80, 16160, "v100"),
    ("Tesla K80", 13, 11441, "k80"),
    ("Tesla T4", None, 15102, "t4"),
    ("AMD Instinct MI300X", 304, 196592, "mi300x"),
]
NAMES = {name: devices for name, _, _, devices in REPORTED} | {
    "NVIDIA A10": "a10",
    "NVIDIA A40": "a40",
    "NVIDIA A100 80GB PCIe": "a100-pcie",
    "NVIDIA A100-SXM4-40GB": "a100-40gb",
    "NVIDIA A100-PG509-200": "a100 a100-40gb",
    "NVIDIA A100-SXM-64GB": "",
    "GRID A100D-80C": "a100 a100-pcie",
    "GRID A100D-1-10CME": "",
    "NVIDIA A800-SXM4-80GB": "a800",
    "NVIDIA A800 80GB PCIe": "",
    "NVIDIA H100": "h100 h100-sxm5-96gb",
    "NVIDIA H100 NVL": "h100-nvl",
    "NVIDIA H200 NVL": "h200-nvl",
    "NVIDIA H20-3e": "h20-141gb",
    "NVIDIA H800": "h800",
    "NVIDIA H800 PCIe": "",
    "NVIDIA GH200 120GB": "gh200",
    "NVIDIA GH200 480GB": "gh200",
    "NVIDIA GH200 144G HBM3e": "gh200-144gb",
    "NVIDIA B300 SXM6 AC": "b300",
    "NVIDIA GB200": "gb200",
    "NVIDIA GB300": "gb300",
    "NVIDIA L4": "l4",
    "NVIDIA L20": "l20",
    "NVIDIA L40": "l40",
    "NVIDIA L40S-48C": "l40s",
    "NVIDIA L40S-24C": "",
    "NVIDIA RTX 6000 Ada Generation": "6000-ada",
    "Quadro RTX 6000": "",
    "NVIDIA RTX PRO 6000 Blackwell Workstation Edition": "rtx-pro-6000",
    "NVIDIA RTX PRO 6000 Blackwell Max-Q Workstation Edition": "",
    "NVIDIA RTX A5000 Laptop GPU": "",
    "NVIDIA GeForce RTX 2080": "",
    "NVIDIA GeForce RTX 2080 Ti": "2080-ti",
    "NVIDIA GeForce RTX 3060": "3060-8gb 3060-12gb",
    "NVIDIA GeForce RTX 3060 Ti": "3060-ti",
    "NVIDIA GeForce RTX 3080": "3080-10gb 3080-12gb",
    "NVIDIA GeForce RTX 4060 Laptop GPU": "",
    "NVIDIA GeForce RTX 4070 Ti": "4070-ti",
    "NVIDIA GeForce RTX 4070 Ti SUPER": "4070-ti-super",
    "NVIDIA GeForce RTX 5060 Ti": "5060-ti-8gb 5060-ti-16gb",
    "NVIDIA GeForce RTX 3090": "3090",
    "NVIDIA GeForce RTX 3090 Ti": "",
    "NVIDIA GeForce RTX 4090 D": "",
    "NVIDIA GeForce RTX 4090 Laptop GPU": "",
    "NVIDIA GeForce RTX 5090": "5090",
}
DECIDED_BY_SIZE = [
    ("AMD Instinct MI250X/MI250", 110, 65520, "mi250x-gcd"),
    ("NVIDIA Graphics Device", 224, 294912, "rubin"),  # constructed from the announced sizes
    ("AMD Radeon Graphics", 30, 16368, ""),
    ("AMD Radeon Graphics", 304, 196592, "mi300x"),  # constructed
    ("AMD Instinct MI300X", 38, 24574, ""),  # constructed: one of eight partitions
]


def make_gpu(name, num_sms=None, mib=None):
    return TracedDevice(is_gpu=True, name=name, num_sms=num_sms, memory_bytes=mib and mib * 2**20)


@pytest.mark.parametrize(
    ("name", "num_sms", "mib", "devices"),
    [*REPORTED, *DECIDED_BY_SIZE, *((name, None, None, fit) for name, fit in NAMES.items())],
)
def test_a_reported_gpu_matches_its_devices_and_no_other(name, num_sms, mib, devices):
    gpu = make_gpu(name, num_sms, mib)
    expected = {load_device(alias).name for alias in devices.split()}
    assert {n for n in device_names() if not describe_other_device(gpu, load_device(n))} == expected
    assert find_catalogue_device(gpu) == (expected.pop() if len(expected) == 1 else None)


def test_simulated_and_nameless_traces_match_their_device():
    for device in map(load_device, device_names()):
        for name in (device.name, ""):
            assert describe_other_device(TracedDevice(name=name), device) is None


@pytest.mark.parametrize(
    "changes",
    [{"memory": 40e9}, {"num_units": 64}, {"name": "my_h100", "memory": 40e9}, {"name": "lab-v2"}],
)
def test_an_edited_device_accepts_its_gpu_and_rejects_another(changes):
    device = replace(load_device("h100"), **changes)
    assert describe_other_device(make_gpu("NVIDIA H100 80GB HBM3", 132, 81079), device) is None
    assert describe_other_device(make_gpu("NVIDIA H100 PCIe", 114, 81008), device)


@pytest.mark.parametrize("name", ["a100-slice", "a100-pcie-80gb"])
def test_a_device_file_can_describe_a_mig_slice(name):
    device = replace(load_device("a100-pcie"), name=name, num_units=14, memory=10e9)
    gpu = make_gpu("NVIDIA A100 80GB PCIe MIG 1g.10gb", 14, 9728)
    assert describe_other_device(gpu, device) is None
