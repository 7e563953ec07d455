"""Automatic settings and remedies leave room for the buffers of a relaxed scheme."""

import pytest

from rehearsal import Plan, load_example, simulate
from rehearsal.calibration.backend.async_training.worker_plans import build_local_plan
from rehearsal.simulator.prediction.resolve import resolve_plan
from rehearsal.simulator.prediction.results.prediction import get_memory_plan

PLAN = Plan(
    model={"name": "llama3.2-1b", "sequence_length": 1024},
    batch={"global": 960},
    parallelism={"zero": 0},
    cluster={"device": "a100-sxm4-40gb", "nodes": 2, "gpus_per_node": 2},
)
SCHEMES = {
    "diloco": {"scheme": "diloco", "period": 4, "outer_step": "device"},
    "elastic averaging": {"scheme": "elastic-averaging", "period": 4},
    "overlapped gossip": {"scheme": "gossip", "synchronization.prefetch": 1},
}


@pytest.mark.parametrize("name", SCHEMES)
def test_the_automatic_micro_batch_size_fits_if_the_smallest_does(name):
    plan = PLAN.replace(SCHEMES[name] | {"workers": 2})
    assert simulate(plan.replace(micro=1)).fits == "yes"
    result = simulate(plan)
    assert result.fits == "yes"
    micro = get_memory_plan(result).batch.micro
    assert simulate(plan.replace(micro=micro)).memory_peak_bytes == result.memory_peak_bytes
    assert build_local_plan(resolve_plan(plan)).batch.micro == micro


def test_every_gpu_type_has_room():
    groups = [{"device": "h200", "nodes": 1}, {"device": "a100-sxm4-80gb", "nodes": 1}]
    plan = Plan(
        model={"name": "llama3.2-3b", "sequence_length": 512},
        batch={"global": 960},
        parallelism={"zero": 0},
        training={"optimizer": "adam-8bit"},
        synchronization={**SCHEMES["diloco"], "workers": 2},
        cluster={"gpus_per_node": 2, "groups": groups},
    )
    assert simulate(plan).fits == "yes"


def test_no_remedy_is_oom_with_the_buffers():
    plan = load_example("scaling-gpt-1.3b").replace(scheme="diloco", device="v100-sxm2-16gb")
    remedies = [each for each in simulate(plan).findings if each.kind == "remedy"]
    assert remedies
    assert {simulate(remedy.apply()).status for remedy in remedies} == {"completed"}


def test_a_job_that_only_the_buffers_put_at_risk_gets_a_remedy():
    plan = PLAN.replace(SCHEMES["diloco"] | {"workers": 2, "micro": 5})
    result = simulate(plan)
    assert result.fits == "close"
    remedy = next(each for each in result.findings if each.kind == "remedy")
    assert simulate(remedy.apply()).fits == "yes"
