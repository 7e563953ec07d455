"""The committed kernel constants are those that the fits produce."""

from dataclasses import replace

import pytest

from rehearsal.simulator.profiles.profile_file import load_profile
from tools.fitting.kernels import fit_all_constants, load_kernel_problem

MAX_HELD_OUT_MAPE = {  # by fit and kind of kernel
    "b200": {"product": 0.08, "attention": 0.11},
    "generic": {},  # fitted to steps only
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


@pytest.fixture(scope="module", params=MAX_HELD_OUT_MAPE)
def named_problem(request):
    return request.param, load_kernel_problem(request.param)


def test_committed_constants_match_a_fresh_fit(named_problem):
    _, kernel_problem = named_problem
    committed = load_profile(kernel_problem.config["profile"])
    for constant, value in fit_all_constants(kernel_problem).items():
        assert getattr(committed, constant) == pytest.approx(value, rel=1e-3)


def test_held_out_kernel_errors_are_within_bounds(named_problem):
    name, kernel_problem = named_problem
    constants = kernel_problem.config.get("fitted", {})
    values = {key: getattr(kernel_problem.profile, key) for key in constants}
    for kind, mape in MAX_HELD_OUT_MAPE[name].items():
        assert kernel_problem.errors(values)[kind, False].mape <= mape


def test_fit_recovers_attention_efficiency_from_synthetic_kernel_times():
    kernel_problem = load_kernel_problem("b200")
    truth = {"attention_efficiency": 0.5}
    attention_kernels = [kernel for kernel in kernel_problem.kernels if kernel.kind == "attention"]
    times = kernel_problem.predict_times(attention_kernels, truth)
    synthetic_problem = replace(
        kernel_problem,
        kernels=tuple(
            kernel._replace(time=float(time))
            for kernel, time in zip(attention_kernels, times, strict=True)
        ),
    )
    assert synthetic_problem.fit("attention") == pytest.approx(truth, rel=1e-3)
