"""A measured run reaches the jobs that share its cause, and spares those that cannot."""

import pytest

from rehearsal import Plan, calibrate, search, simulate
from tests.calibration.from_training.calibration_helpers import step_time, with_profile
from tests.oracles.calibration_laws import check_seed


def fit(plan, time, path):
    calibrate([(plan, time)]).save(path)
    return with_profile(plan, path)


@pytest.mark.parametrize("seed", [0, 1, 2, 3, 12, 26])
def test_generated_sites_keep_the_laws(seed):
    assert check_seed(seed) == []


def test_a_run_that_fell_back_to_tcp_leaves_one_node_alone(tmp_path):
    plan = Plan(
        model="llama3-8b",
        global_=16,
        micro=1,
        zero=3,
        library="torchtitan",
        device="h100",
        nodes=2,
        gpus_per_node=8,
        link="infiniband-ndr",
    )
    measured = step_time(plan.replace(link="ethernet-100", nics_per_node=1))
    calibrated = fit(plan, measured, tmp_path / "site.toml")
    assert step_time(calibrated.replace(nodes=1)) < 1.25 * step_time(plan.replace(nodes=1))


def test_an_offer_cannot_escape_its_run_by_another_layout(tmp_path):
    north = Plan(
        title="North",
        model={"name": "qwen3-8b", "sequence_length": 4096},
        batch={"global": 512},
        training={"library": "fsdp"},
        cluster={
            "device": "h100",
            "nodes": 4,
            "gpus_per_node": 8,
            "network": {"link": "infiniband-ndr", "nics_per_node": 8},
        },
        run={"tokens": 100e9, "price": 2.90},
    )
    south = north.replace(title="South", price=3.40)
    measured = fit(north, "16 s", tmp_path / "north.toml")
    assert search([measured, south], "cost").best.title == "South"


def test_a_slower_run_makes_a_job_with_one_more_token_as_much_slower(tmp_path):
    plan = Plan(
        model={"name": "llama3.2-1b", "sequence_length": 2048},
        batch={"global": 64, "micro": 2},
        training={"library": "fsdp"},
        cluster={
            "device": "h100",
            "nodes": 2,
            "gpus_per_node": 4,
            "network": {"link": "infiniband-ndr", "nics_per_node": 4},
        },
    )
    usual = step_time(plan.replace(sequence_length=2049))
    for slowdown in (1.4, 1.8):
        calibrated = fit(plan, slowdown * step_time(plan), tmp_path / f"{slowdown}.toml")
        time = step_time(calibrated.replace(sequence_length=2049))
        assert time == pytest.approx(slowdown * usual, rel=0.02)


def test_a_run_on_one_gpu_says_nothing_of_links(tmp_path):
    plan = Plan(
        model="vgg16",
        global_=32,
        micro=32,
        library="ddp",
        device="rtx-3090",
        gpus_per_node=1,
        link="ethernet-10",
    )
    calibrated = fit(plan, 1.7 * step_time(plan), tmp_path / "site.toml")
    before, after = (simulate(each.replace(nodes=16, global_=512)) for each in (plan, calibrated))
    assert after.breakdown.exposed_communication_s < 1.05 * before.breakdown.exposed_communication_s
    assert after.breakdown.compute_s > 1.5 * before.breakdown.compute_s
