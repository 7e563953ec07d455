"""Link fits recover synthetic constants and match the committed profiles."""

import tomllib
from dataclasses import replace

import numpy as np
import pytest

from rehearsal.calibration.machine.link_fit_problem import fit_links
from rehearsal.simulator.profiles.profile_file import PROFILES_DIR, load_profile
from tools.fitting.links import format_profile, load_link_problem

PROFILE_NAMES = [
    *("aws-p3-tcp", "b200", "deepbench-knl", "deepbench-plx10", "deepbench-plx8"),
    *("gb200", "h100"),
]


@pytest.fixture(scope="module")
def problem():
    return load_link_problem("deepbench-plx8")


def test_fit_recovers_link_constants_from_synthetic_collective_times(problem):
    truth = [0.5, 0.4, 0.7, 5e-3]
    synthetic_problem = replace(problem, measured_times=problem.predict_times(truth))
    assert fit_links(synthetic_problem) == pytest.approx(truth, rel=0.02)


@pytest.mark.parametrize("name", PROFILE_NAMES)
def test_committed_link_constants_obey_the_bounds_and_ties_of_their_fit_config(name):
    link_problem, committed = load_link_problem(name), load_profile(name)
    bounds = link_problem.bounds
    values = []
    for constant, (low, high) in bounds.items():
        link, _, field_name = constant.removeprefix("links.").rpartition(".")
        values.append(getattr(committed.links[link], field_name))
        assert low <= values[-1] <= high
    assert link_problem.build_profile(values).links == committed.links


def test_link_efficiency_tied_to_another_link_has_the_same_value():
    links = load_profile("deepbench-plx10").links
    tied_link = links["pcie-3-x16.nccl-single"]
    assert tied_link.efficiency == links["pcie-3-x16"].efficiency


def test_fitted_profile_records_the_count_and_origin_of_its_measurements(problem):
    values = [np.sqrt(low * high) for low, high in problem.bounds.values()]
    text = format_profile(problem, values)
    assert "rows = 28" in text
    assert 'on = "deepbench-allreduce"' in text


def test_profile_with_only_links_inherits_gemm_efficiency_from_its_base_profile():
    profile, base = load_profile("aws-p3-tcp"), load_profile("generic")
    assert profile.matrix_efficiency == base.matrix_efficiency
    assert base.basis in profile.basis
    assert profile.name == "aws-p3-tcp"


@pytest.mark.parametrize("name", [*PROFILE_NAMES, "gloo-emulated"])
def test_a_new_fit_keeps_every_setting_of_the_committed_profile(name):
    link_problem = load_link_problem(name)
    values = [low for low, _ in link_problem.bounds.values()]
    written = tomllib.loads(format_profile(link_problem, values))
    committed = tomllib.loads((PROFILES_DIR / f"{name}.toml").read_text("utf-8"))
    fitted = {"links": None, "fit": None}
    assert written | fitted == committed | fitted
