"""DeepBench convolutions are parsed correctly and their errors do not regress."""

import csv
from collections import defaultdict

import pytest

from rehearsal.calibration.scoring.error_statistics import summarize
from rehearsal.simulator.algorithms.convolutions.algorithm_selection import select_conv_algorithm
from tools.fitting import deepbench

# The current errors, rounded up.
MAX_MAPE = {
    ("titan-x-maxwell", "4", "fp32", "forward"): 0.17,
    ("titan-x-maxwell", "4", "fp32", "weight"): 0.22,
    ("m40", "4", "fp32", "forward"): 0.19,
    ("m40", "4", "fp32", "weight"): 0.22,
    ("p100-pcie-16gb", "4", "fp32", "forward"): 0.18,
    ("p100-pcie-16gb", "4", "fp32", "input"): 0.21,
    ("p100-pcie-16gb", "4", "fp32", "weight"): 0.21,
    ("p100-pcie-16gb", "2", "fp16", "forward"): 0.18,
    ("v100-sxm2-16gb", "4", "fp32", "forward"): 0.19,
    ("v100-sxm2-16gb", "4", "fp32", "input"): 0.21,
    ("v100-sxm2-16gb", "4", "fp32", "weight"): 0.24,
    ("v100-sxm2-16gb", "2", "fp16", "forward"): 0.17,
    ("v100-sxm2-16gb", "2", "fp16", "input"): 0.19,
    ("v100-sxm2-16gb", "2", "fp16", "weight"): 0.19,
}


def convolution_errors(algorithms=()):
    errors_by_group = defaultdict(list)
    for kernel in deepbench.read_deepbench():
        available = algorithms or deepbench.ALGORITHMS_BY_DEVICE.get(kernel.group[0], ())
        time = select_conv_algorithm(kernel.kernel_work, kernel.rates, available).time
        errors_by_group[kernel.group].append((kernel.name, time / kernel.measured_time - 1))
    return {group: summarize(errors) for group, errors in errors_by_group.items()}


@pytest.fixture(scope="module")
def best_algorithm_errors():
    return convolution_errors()


@pytest.mark.parametrize("group", MAX_MAPE, ids=" ".join)
def test_convolution_errors_do_not_regress(best_algorithm_errors, group):
    assert best_algorithm_errors[group].mape <= MAX_MAPE[group]


@pytest.mark.parametrize("name", ["p100-pcie-16gb", "v100-sxm2-16gb"])
def test_algorithm_selection_cuts_the_implicit_gemm_error_by_a_third(best_algorithm_errors, name):
    gemm_errors = convolution_errors(("implicit-gemm",))
    groups = [group for group in best_algorithm_errors if group[:3] == (name, "4", "fp32")]
    assert len(groups) == 3
    for group in groups:
        assert best_algorithm_errors[group].mape < 0.67 * gemm_errors[group].mape


def test_strides_are_inferred_from_tensor_sizes():
    lines = deepbench.DEEPBENCH_FILE.read_text("utf-8").splitlines()
    rows = list(csv.DictReader(line for line in lines if not line.startswith("#")))
    assert len(rows) == 564
    stride_by_id = {
        kernel.name.split()[0]: kernel.kernel_work.conv_shape.stride
        for kernel in deepbench.read_deepbench()
    }
    for row in rows:
        # The stride of a 1x1 filter with padding 3 cannot be inferred.
        if (row["kernel_height"], row["padding"]) != ("1", "3"):
            assert stride_by_id[row["id"]] == int(row["stride"])


def test_older_cudnn_algorithms_never_select_winograd_f4x4():
    kernel = next(
        candidate
        for candidate in deepbench.read_deepbench()
        if candidate.kernel_work.conv_shape.kernel_size == (3, 3) and candidate.group[3] == "weight"
    )
    older_algorithms = deepbench.ALGORITHMS_BY_DEVICE["m40"]
    assert (
        select_conv_algorithm(kernel.kernel_work, kernel.rates, older_algorithms).variant
        != "F(4x4, 3x3)"
    )
    assert (
        select_conv_algorithm(kernel.kernel_work, kernel.rates, ("winograd",)).variant
        == "F(4x4, 3x3)"
    )
