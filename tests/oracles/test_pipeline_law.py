"""PyTorch has the limits that the libraries' records state, and runs what searches find."""

import pytest

from rehearsal import Plan
from rehearsal.simulator.planning.libraries.plan_defaults import check_library_support
from rehearsal.simulator.prediction.resolve import resolve_plan
from tests.oracles.pipeline_law import (
    check_seed,
    describe_job,
    find_violation,
    predict_forward_passes,
)
from tests.oracles.torch_pipelines import count_passes


def make_plan(library, schedule, changes):
    plan = Plan.from_mapping(
        {
            "model": {"name": "llama2-7b", "layers": 8},
            "batch": {"global": 8, "micro": 1},
            "parallelism": {"pipeline": 2, "schedule": schedule, "recompute": "none"},
            "training": {"library": library},
            "cluster": {"device": "a100-sxm4-80gb", "nodes": 1, "gpus_per_node": 4},
        }
    )
    return resolve_plan(plan.replace(changes))


@pytest.mark.parametrize("seed", [0, 2])
def test_pytorch_runs_the_pipelines_of_a_search_as_predicted(seed):
    violations = check_seed(seed)

    assert violations
    assert [text for text in violations.values() if text] == []


@pytest.mark.parametrize("schedule", ["1f1b", "zb-v"])
@pytest.mark.parametrize(
    ("library", "changes"),
    [
        ("torchtitan", {}),
        ("torchtitan", {"parallelism.recompute": "operators"}),
        ("torchtitan", {"parallelism.recompute": "full"}),
        ("torchtitan", {"parallelism.reshard": True}),
        ("torchtitan-compiled", {}),
        ("torchtitan-2026-08", {"model.kernels": "compiled"}),
        ("torchtitan-0.4", {}),
    ],
)
def test_job_cannot_launch_exactly_if_pytorch_fails(library, schedule, changes):
    plan = make_plan(library, schedule, changes)

    failures = check_library_support(plan.source, is_extended=True)

    assert bool(failures) == bool(find_violation(plan))


@pytest.mark.parametrize(("library", "expected"), [("torchtitan", 11), ("torchtitan-0.4", 8)])
def test_split_backward_pass_recomputes_a_block_for_each_weight(library, expected):
    plan = make_plan(library, "zb-v", {"parallelism.recompute": "full"})

    assert predict_forward_passes(plan) == count_passes(describe_job(plan))["block"] == expected
