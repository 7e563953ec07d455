"""On generated sites, predictions return what was measured, whatever true facts are stated later.

`python -m tests.twins FIRST STOP --large-jobs` scores the same sites on 64 nodes.
"""

import tomllib
from itertools import pairwise

import pytest

from rehearsal.simulator.output.reporting.calibration_notes import list_fit_findings
from rehearsal.simulator.planning.sections.default_nics import is_gpu_fabric
from rehearsal.topologies import catalogue
from tests.findings import describe
from tests.twins.measured_sites import (
    LARGE_JOB,
    LINKS,
    PATTERNS,
    fit_to_log,
    fit_to_runs,
    generate_site,
    write_true_profile,
)

TOLERANCE = 0.05
SEEDS = range(len(LINKS))


def list_true_statements(site, profile):
    """Return the network's keys with one more true fact, and with all of them.

    A rate per NIC without the number of NICs may contradict the measurement, and is then a what-if.
    """
    statements = [site.named | {key: value} for key, value in site.network.items()]
    if "bandwidth" in site.network:
        plan = site.plan(2, statements[-1], profile)
        if plan.cluster.network.nics_per_node < site.network["nics_per_node"]:
            is_warned = "check link and nics_per_node" in str(describe(list_fit_findings([plan])))
            statements = statements[:-1] if is_warned else statements
    return [*statements, site.network]


def assert_no_fact_harms(site, profile, truth):
    true_time = site.step_time(LARGE_JOB, site.network, truth)
    before = abs(site.step_time(LARGE_JOB, site.named, profile) / true_time - 1)
    for network in list_true_statements(site, profile):
        after = abs(site.step_time(LARGE_JOB, network, profile) / true_time - 1)
        assert after < before + TOLERANCE, network


@pytest.mark.parametrize("seed", range(3 * len(LINKS)))
def test_stated_bus_bandwidth_is_returned(seed):
    site = generate_site(seed)
    nics = site.named | {"nics_per_node": site.network["nics_per_node"]}
    statements = [nics, site.network]
    if is_gpu_fabric(catalogue.get_link(site.network["link"])):  # its count follows from the rate
        statements += [site.named | {key: value} for key, value in site.network.items()]
    for pattern in PATTERNS:
        rate = site.collective(pattern, site.network).busbw
        for network in statements:
            stated = site.collective(pattern, network | {"bus_bandwidth": f"{rate} B/s"})
            assert stated.busbw == pytest.approx(rate, rel=TOLERANCE)


@pytest.mark.parametrize("seed", SEEDS)
def test_higher_stated_rate_is_never_slower(seed):
    site = generate_site(seed)
    for nodes in (2, 16):
        networks = (site.named | {"bus_bandwidth": f"{1.7**k:.3g} GB/s"} for k in range(-1, 14))
        times = [site.step_time(nodes, network) for network in networks]
        assert all(later <= 1.001 * earlier for earlier, later in pairwise(times))


@pytest.mark.parametrize("seed", SEEDS)
def test_log_is_returned(seed, tmp_path):
    site = generate_site(seed)
    profile = fit_to_log(site, tmp_path, site.named)
    for pattern in PATTERNS:
        measured = site.collective(pattern, site.network).time_s
        for network in list_true_statements(site, profile):
            time = site.collective(pattern, network, profile).time_s
            assert time == pytest.approx(measured, rel=TOLERANCE), network
    assert_no_fact_harms(site, profile, None)


@pytest.mark.parametrize("seed", [1002, 1005, 1046])
def test_log_is_returned_at_every_size(seed, tmp_path):
    """These need a short step within nodes, the step of a short ring, and a fourth protocol."""
    site = generate_site(seed)
    profile = fit_to_log(site, tmp_path, site.named)
    assert tomllib.loads(profile.read_text())["fit"]["largest_error"] < TOLERANCE


def test_log_of_trees_is_returned_on_a_guessed_link_that_would_run_rings(tmp_path):
    site = generate_site(2)  # A100 on 10 Gbit/s Ethernet
    profile = fit_to_log(site, tmp_path, {})
    for pattern in PATTERNS:
        measured = site.collective(pattern, site.network).time_s
        assert site.collective(pattern, {}, profile).time_s == pytest.approx(
            measured, rel=TOLERANCE
        )


@pytest.mark.parametrize("seed", SEEDS)
def test_two_runs_are_returned(seed, tmp_path):
    site = generate_site(seed)
    profile = fit_to_runs(site, tmp_path, site.named)
    truth = write_true_profile(site, tmp_path)
    for nodes in (1, 2):
        measured = site.step_time(nodes, site.network, truth)
        assert site.step_time(nodes, site.named, profile) == pytest.approx(measured, rel=0.01)
        # At one rate per node, trees are faster on more NICs, whose number two runs cannot show.
        for network in list_true_statements(site, profile):
            assert site.step_time(nodes, network, profile) == pytest.approx(measured, rel=0.07)
    assert_no_fact_harms(site, profile, truth)


@pytest.mark.parametrize("fit", [fit_to_log, fit_to_runs])
@pytest.mark.parametrize("seed", [1, 5])
def test_higher_measured_rate_or_line_rate_is_never_slower(seed, fit, tmp_path):
    site = generate_site(seed)
    rows = []
    for rate in ("2 Gbit/s", "10 Gbit/s", "20 Gbit/s"):
        profile = fit(site._replace(network=site.named | {"bandwidth": rate}), tmp_path, site.named)
        what_ifs = (site.named | {"bandwidth": f"{3**k} Gbit/s"} for k in range(7))
        rows.append([site.step_time(16, network, profile) for network in what_ifs])
    for times in rows:
        assert all(later <= 1.02 * earlier for earlier, later in pairwise(times)), times
    for times in zip(*rows, strict=True):  # each fit leaves the job another small factor
        assert all(later <= 1.04 * earlier for earlier, later in pairwise(times)), times
