"""Runs that hardly depend on the network are only a lower bound on it."""

import pytest

from rehearsal import Plan, calibrate, scale, simulate
from tests.calibration.from_training.calibration_helpers import step_time, with_profile
from tests.twins.measured_sites import Site, fit_to_log

NETWORK = {"link": "infiniband-hdr", "nics_per_node": 8}
TWO_NODES = Plan.from_mapping(
    {
        "model": {"name": "llama3.2-1b", "sequence_length": 2048},
        "batch": {"global": 256, "micro": 2},
        "parallelism": {"zero": 0, "recompute": "none"},
        "cluster": {"device": "a100", "nodes": 2, "gpus_per_node": 8, "network": NETWORK},
    }
)
ONE_NODE = TWO_NODES.replace({"nodes": 1, "global": 128})
SIXTEEN_NODES = TWO_NODES.replace({"nodes": 16})
SLOW = {"cluster.network.bandwidth": "25 Gbit/s"}


def fit(folder, runs):
    calibration = calibrate(runs)
    calibration.save(folder / "site.toml")
    return calibration, folder / "site.toml"


def noisy_runs(noise, overrides=None):
    factors = ((ONE_NODE, 1 - noise), (TWO_NODES, 1 + noise))
    return [(plan.replace(overrides or {}), factor * step_time(plan)) for plan, factor in factors]


@pytest.fixture(scope="module")
def noisy(tmp_path_factory):
    return fit(tmp_path_factory.mktemp("noisy"), noisy_runs(0.03))


def test_noise_does_not_become_a_slow_network(noisy):
    calibration, profile = noisy
    assert calibration.parameters["site.network"] < 1.05 * calibration.usual["site.network"]
    expected = step_time(SIXTEEN_NODES)
    result = simulate(with_profile(SIXTEEN_NODES, profile))
    assert result.step_time_s == pytest.approx(expected, rel=0.04)
    assert result.interval_s[0] < expected < result.interval_s[1]


def test_noise_does_not_undo_a_log_of_a_healthy_network(tmp_path):
    links = fit_to_log(Site("a100", 8, NETWORK, 1.0, {}), tmp_path, NETWORK, ["all-gather"])
    calibration, profile = fit(tmp_path, noisy_runs(0.03, {"profile": str(links)}))
    expected = step_time(with_profile(SIXTEEN_NODES, links))
    assert step_time(with_profile(SIXTEEN_NODES, profile)) == pytest.approx(expected, rel=0.04)
    assert "lower bound" not in calibration.text()


def test_each_run_keeps_its_measured_time(noisy):
    calibration, profile = noisy
    for (plan, measured), row in zip(noisy_runs(0.03), calibration.runs, strict=True):
        assert step_time(with_profile(plan, profile)) == pytest.approx(measured, rel=0.003)
        assert row.after_s == pytest.approx(measured, rel=0.003)


def test_rest_of_a_run_stays_with_its_workload(noisy):
    other = TWO_NODES.replace({"model.name": "llama3-8b", "model.layers": 28, "zero": 3})
    assert step_time(with_profile(other, noisy[1])) == pytest.approx(step_time(other), rel=0.015)


def test_runs_that_hide_the_network_ask_for_one_that_exposes_it(noisy):
    calibration, profile = noisy
    assert "only a lower bound on its rate" in calibration.text()
    probe = calibration.next_run.plan
    assert probe.cluster.nodes == 2
    assert step_time(probe.replace({"network.bandwidth": "100 Gbit/s"})) > 1.2 * step_time(probe)
    waiting = SIXTEEN_NODES.replace({"micro": 1, "global": 128})
    text = simulate(with_profile(waiting, profile)).text()
    assert "one micro-batch per step" in " ".join(text.split())


def test_sweep_over_a_bounded_network_allows_for_a_slower_one(noisy):
    sweep = scale(with_profile(TWO_NODES, noisy[1]), over={"nodes": [2, 16]})
    fast, slow = sweep.points[-1].measures.whole_uncertainty.get_range("network")
    assert fast == pytest.approx(1, abs=0.03)
    assert slow > 1.1


def test_interval_reaches_a_healthy_network_while_the_loss_may_be_noise(tmp_path):
    _, profile = fit(tmp_path, noisy_runs(0.06))
    result = simulate(with_profile(SIXTEEN_NODES, profile))
    healthy = 1.06 * step_time(SIXTEEN_NODES)
    assert result.interval_s[0] < healthy < result.step_time_s


def test_true_loss_of_a_fifth_is_followed(tmp_path):
    runs = [(plan, step_time(plan.replace(SLOW))) for plan in (ONE_NODE, TWO_NODES)]
    assert runs[1][1] == pytest.approx(1.2 * step_time(TWO_NODES), rel=0.1)
    _, profile = fit(tmp_path, runs)
    truth = step_time(SIXTEEN_NODES.replace(SLOW))
    assert step_time(with_profile(SIXTEEN_NODES, profile)) == pytest.approx(truth, rel=0.15)
