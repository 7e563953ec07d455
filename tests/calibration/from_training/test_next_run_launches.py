"""No suggested run has a launch problem that the measured job lacks, under any library or tool."""

import pytest

from rehearsal import Plan, calibrate
from rehearsal.calibration.from_training.diagnosis import diagnose
from rehearsal.calibration.from_training.measurement import TrainingMeasurement
from rehearsal.calibration.from_training.probe_plans import ProbeDesign, list_layouts, make_probe
from rehearsal.simulator.planning.libraries.registry import LIBRARIES, TOOLS
from rehearsal.simulator.prediction.launch_failures import list_launch_failures
from rehearsal.simulator.prediction.resolve import resolve_plan
from tests.calibration.from_training.calibration_helpers import (
    LORA_PLAN,
    plan_on_nodes,
    predict,
    step_time,
)

SOFTWARE = [
    *((library, None) for library in LIBRARIES),
    *(
        (library, name)
        for name, tool in TOOLS.items()
        if not tool.superseded_in
        for library in tool.backends
    ),
]
SMALL_JOB = {
    "model": {"name": "llama3.2-1b", "layers": 2, "sequence_length": 1024},
    "batch": {"global": 8, "micro": 1},
    "cluster": {"device": "a100", "nodes": 2, "gpus_per_node": 2},
}


def make_job(library, tool, lora_rank=None):
    changes = {"training.library": library, "training.tool": tool, "model.lora_rank": lora_rank}
    return Plan.from_mapping(SMALL_JOB, changes)


def list_problems(plan):
    return {issue.problem for issue in list_launch_failures(resolve_plan(plan))}


def suggest_run(job, slowdown):
    measurement = TrainingMeasurement(step_time=slowdown * step_time(job))
    return diagnose(resolve_plan(job), measurement).next_run


@pytest.mark.parametrize(("library", "tool"), SOFTWARE)
def test_the_software_of_a_job_can_launch_the_layout_of_each_probe(library, tool):
    job = make_job(library, tool, lora_rank=8 if tool else None)
    resolved = resolve_plan(job)
    probes = [make_probe(resolved, ProbeDesign(each)) for each in list_layouts(resolved, 2)]
    assert any(probes)
    for probe in filter(None, probes):
        assert list_problems(job.replace(probe.changes)) <= list_problems(job), probe.changes


def test_llama_factory_gets_no_tensor_parallelism_with_lora():
    next_run = calibrate([(LORA_PLAN, "90 s")]).next_run
    assert predict(LORA_PLAN.replace(next_run.changes)).launch_problems == ()
    assert set(next_run.leading_causes) == {"network", "input_stalls"}


def test_a_job_that_ran_despite_a_launch_problem_still_gets_a_run():
    job = make_job("hf-ddp", None).replace({"parallelism.zero": 3})
    assert list_problems(job)
    assert list_problems(suggest_run(job, 1.7).plan) == list_problems(job)


@pytest.mark.parametrize("nodes", [1, 2])
def test_a_target_that_cannot_launch_is_no_base_for_a_run(nodes):
    job = plan_on_nodes(1, 4)
    changes = {"model.name": "llama3.2-1b", "training.library": "hf-ddp"}
    target = plan_on_nodes(nodes, 4).replace(changes)
    assert list_problems(target)
    next_run = calibrate([(job, step_time(job))], target=target).next_run
    assert list_problems(next_run.plan) == set()
