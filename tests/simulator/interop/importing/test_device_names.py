"""The names that CUDA and Slurm give to GPUs select their variants in the catalogue."""

import pytest

from rehearsal.simulator.interop.importing.device_names import read_device_name
from rehearsal.simulator.interop.importing.plan_builder import PlanBuilder


@pytest.mark.parametrize(
    ("name", "device", "is_guess"),
    [
        ("NVIDIA H200", "h200-sxm-141gb", False),
        ("NVIDIA H200 NVL", "h200-nvl-141gb", False),
        ("h200", "h200-sxm-141gb", True),
    ],
)
def test_device_is_a_guess_only_if_its_name_fits_several_variants(name, device, is_guess):
    builder = PlanBuilder("job.log")
    assert read_device_name(name, "the log", builder)
    assert builder.values["cluster.device"] == device
    assert builder.is_guess("cluster.device") == is_guess
