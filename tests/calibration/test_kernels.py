"""Single convolutions of DeepBench: read as they are, and no worse than before."""

import csv

import pytest

from rehearsal.calibration.scoring import kernels
from rehearsal.simulator.cost_models.convolutions.choice import fastest

# Measured with today's formulas, rounded up: regressions show, gains do not.
MOST = {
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


@pytest.fixture(scope="module")
def best():
    return kernels.errors()


@pytest.mark.parametrize("group", MOST, ids=" ".join)
def test_convolutions_are_as_close_as_they_were(best, group):
    assert best[group].mape <= MOST[group]


@pytest.mark.parametrize("name", ["p100-pcie-16gb", "v100-sxm2-16gb"])
def test_a_choice_of_algorithms_takes_a_third_off_the_error_of_the_product(best, name):
    product = kernels.errors(kernels.PRODUCT)
    groups = [group for group in best if group[:3] == (name, "4", "fp32")]
    assert len(groups) == 3
    for group in groups:
        assert best[group].mape < 0.67 * product[group].mape


def test_strides_follow_from_sizes():
    lines = kernels.FILE.read_text("utf-8").splitlines()
    rows = list(csv.DictReader(line for line in lines if not line.startswith("#")))
    assert len(rows) == 564
    found = {k.name.split()[0]: k.work.filtering.stride for k in kernels.kernels()}
    for row in rows:
        # A single tap beside its maps, in empty padding, tells nothing.
        if (row["kernel_height"], row["padding"]) != ("1", "3"):
            assert found[row["id"]] == int(row["stride"])


def test_the_table_has_a_line_for_every_group(best):
    assert len(kernels.table().splitlines()) == 1 + len(best)


def test_an_older_library_has_no_large_winograd_tiles():
    kernel = next(
        each
        for each in kernels.kernels()
        if each.work.filtering.kernel == (3, 3) and each.group[3] == "weight"
    )
    older = kernels.LIBRARIES["m40"]
    assert fastest(kernel.work, kernel.rates, older).variant != "F(4x4, 3x3)"
    assert fastest(kernel.work, kernel.rates, ("winograd",)).variant == "F(4x4, 3x3)"
