"""Calibration finds a slow link between sites, and keeps what it learns to that link."""

import pytest

from rehearsal import Plan, calibrate, compare_trace, simulate
from tests.simulator.prediction.rollout.test_rollout_sites import SEPARATE

PLAN = Plan.from_mapping(
    {
        "model": {"name": "qwen2.5-1.5b", "sequence_length": 1024},
        "batch": {"global": 64, "micro": 2},
        "parallelism": {"shard": 8},
        "training": {"library": "hf-fsdp"},
        "cluster": {"device": "h100", "nodes": 2, "gpus_per_node": 8}
        | {"sites": {"count": 2, "bandwidth": "10 Gbit/s", "latency": "10 ms"}},
    }
)
SLOW_LINK = {"cluster.sites.bandwidth": "7 Gbit/s"}
ONE_SITE = {"cluster.sites": None}
# Every step of a ring across the sites waits for the latency.
LATENCY_BOUND = PLAN.replace(
    {"parallelism.shard": 16, "cluster.sites.bandwidth": "400 Gbit/s", "model.layers": 2}
    | {"synchronization.algorithm": "ring"}
)


def step_time(plan, changes):
    return simulate(plan.replace(changes)).step_time_s


@pytest.mark.parametrize(
    ("plan", "truth", "cause", "is_trusted"),
    [
        (PLAN, SLOW_LINK, "wan", False),
        (PLAN, SLOW_LINK, "wan", True),
        (LATENCY_BOUND, {"cluster.sites.latency": "16 ms"}, "wan_latency", False),
    ],
    ids=["bandwidth", "trusted bandwidth", "latency"],
)
def test_the_link_is_the_leading_cause_and_one_site_is_not_slowed(
    tmp_path, plan, truth, cause, is_trusted
):
    measured, path = step_time(plan, truth), tmp_path / "site.toml"
    calibration = calibrate([(plan, f"{measured} s")], trust_runs=is_trusted)
    calibration.save(path)
    calibrated = plan.replace({"cluster.profile": str(path)})
    causes = [each.cause for each in calibration.explanations]
    assert cause in causes[:2]
    assert causes[0].startswith("wan")
    assert simulate(calibrated).step_time_s == pytest.approx(measured, rel=0.01)
    assert step_time(calibrated, ONE_SITE) == pytest.approx(step_time(plan, ONE_SITE), rel=0.02)


def test_a_learned_bandwidth_reaches_workers_and_weight_syncs(tmp_path):
    path = tmp_path / "site.toml"
    path.write_text('format = 4\nbasis = "test"\nbase = "h100"\n[parameters]\n"site.wan" = 2.0\n')
    diloco = PLAN.replace({"synchronization": {"scheme": "diloco", "workers": 2, "period": 2}})
    for plan in (diloco, SEPARATE):
        halved = step_time(plan, {"cluster.sites.bandwidth": "5 Gbit/s"})
        assert step_time(plan, {"cluster.profile": str(path)}) == pytest.approx(halved)


def test_comparing_with_a_log_names_the_link(tmp_path):
    log = tmp_path / "train.log"
    bars = (f" {n}%|#  | {n}/100 [00:{4 * n}<06:00,  4.24s/it]" for n in range(3, 15))
    log.write_text("\n".join(bars))
    assert compare_trace(PLAN, log).to_json()["explanations"][0]["cause"] == "wan"


def test_an_rl_run_blames_the_link_for_the_time_that_the_link_dominates(tmp_path):
    plan, path = SEPARATE.replace({"cluster.sites.bandwidth": "1 Gbit/s"}), tmp_path / "site.toml"
    measured = step_time(plan, {"cluster.sites.bandwidth": "0.6 Gbit/s"})
    calibrate([(plan, f"{measured} s")]).save(path)
    calibrated = plan.replace({"cluster.profile": str(path)})
    assert simulate(calibrated).step_time_s == pytest.approx(measured, rel=0.01)
    assert step_time(calibrated, ONE_SITE) == pytest.approx(step_time(plan, ONE_SITE), rel=0.1)
