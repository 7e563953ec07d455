"""Kernels that profiles rest on: committed constants are those that the fits find."""

from dataclasses import replace

import pytest

from rehearsal.calibration import single_kernels
from rehearsal.calibration.fitting.kernels import fit_all, read_kernels
from rehearsal.topologies.profile_file import load_profile

BOUNDS = {  # MAPE of kernels that the fit did not see, by kind
    "b200": {"product": 0.08, "attention": 0.11},
    "generic": {},  # steps alone
    "generic-waiting": {},
    "k40": {},
    "titan-x-maxwell": {"product": 0.2, "convolution": 0.21},
    "m40": {"product": 0.21},
    "p100": {"product": 0.17, "convolution": 0.21},
    "v100": {"product": 0.1, "convolution": 0.21},
    "v100-tensor-cores": {"product": 0.15},
    "a100-attention": {"attention": 0.02},
    "a100-pcie": {"product": 0.05, "attention": 0.06},
    "h100-attention": {"attention": 0.02},
    "gb200-attention": {"attention": 0.05},
    "mi355x-attention": {"attention": 0.29},
    "k80": {},
    "pytorch-p40": {},
}


@pytest.fixture(scope="module", params=BOUNDS)
def problem(request):
    return request.param, read_kernels(request.param)


def test_committed_constants_are_those_that_the_kernels_give(problem):
    _, kernels = problem
    committed = load_profile(kernels.table["profile"])
    for constant, value in fit_all(kernels).items():
        assert getattr(committed, constant) == pytest.approx(value, rel=1e-3)


def test_kernels_outside_the_fit_are_near(problem):
    name, kernels = problem
    constants = kernels.table.get("fitted", {})
    values = {key: getattr(kernels.profile, key) for key in constants}
    for kind, mape in BOUNDS[name].items():
        assert kernels.errors(values)[kind, False].mape <= mape


def test_known_constants_come_back():
    kernels = read_kernels("b200")
    truth = {"attention_efficiency": 0.5}
    rows = [each for each in kernels.kernels if each.kind == "attention"]
    times = kernels.times(rows, truth)
    made = replace(
        kernels,
        kernels=tuple(
            each._replace(time=float(time)) for each, time in zip(rows, times, strict=True)
        ),
    )
    assert made.fit("attention") == pytest.approx(truth, rel=1e-3)


def test_products_of_every_table_have_a_line():
    assert "v100-sxm2-16gb   fp16  product" in single_kernels.products()
