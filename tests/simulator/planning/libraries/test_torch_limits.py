"""PyTorch's limits hold for real runs, and for every library that runs the same code."""

import ast
import re
from pathlib import Path

import pytest

from rehearsal import Plan, PlanError, export_plan, search, simulate
from rehearsal.calibration.backend.plan_support import plan_checks
from rehearsal.simulator.output.reporting.default_notes import list_launch_findings
from rehearsal.simulator.planning.libraries.plan_defaults import check_library_support
from rehearsal.simulator.planning.libraries.pytorch_pipeline_limits import (
    BACKEND_LIMITS,
    COMPILED_SPLIT_BACKWARD,
    TORCH_LIMITS,
    splits_backward,
)
from rehearsal.simulator.planning.libraries.registry import LIBRARIES, TOOLS, resolve_library
from rehearsal.simulator.prediction.freeze import freeze_plan
from tests.findings import describe

SLOW_NETWORK = Plan.from_mapping(
    {
        "model": {"name": "llama2-13b", "sequence_length": 4096},
        "batch": {"global": 32},
        "training": {"library": "torchtitan-compiled"},
        "cluster": {
            "device": "a100-sxm4-40gb",
            "nodes": 2,
            "gpus_per_node": 8,
            "network": {"link": "roce-25", "nics_per_node": 1},
        },
    }
)
ZB_V = Plan.from_mapping(
    {
        "model": {"name": "llama2-7b", "layers": 8, "kernels": "eager"},
        "batch": {"global": 16, "micro": 1},
        "parallelism": {
            "pipeline": 2,
            "schedule": "zb-v",
            "zero": 3,
            "reshard": False,
            "recompute": "none",
        },
        "cluster": {"device": "a100-sxm4-80gb", "nodes": 1, "gpus_per_node": 4},
    }
)
EXAMPLES = (
    {"parallelism.recompute": "full"},
    {"parallelism.recompute": "operators"},
    {"parallelism.reshard": True},
    {"parallelism.reduce_each": True},
    {"model.tied_embeddings": True},
    {"training.optimizer": "lbfgs"},
    {"model.kernels": "compiled"},
    {"parallelism.zero": 0, "parallelism.reshard": None},
)
CHANGES_BY_LIMIT = dict(zip(TORCH_LIMITS, EXAMPLES, strict=True))


def list_split_backward_libraries():
    """Return the records, also as tools extend them, under which a job can split its passes."""
    pairs = [(name, None) for name in LIBRARIES]
    pairs += [(name, tool.name) for tool in TOOLS.values() for name in tool.backends]
    libraries = []
    for name, tool in pairs:
        support = resolve_library(name, tool).support.extend(ZB_V.parallelism)
        if "pipeline" in support.features and "zb-v" in (support.schedules or ["zb-v"]):
            libraries.append((name, tool))
    return libraries


@pytest.mark.parametrize("limit", TORCH_LIMITS, ids=lambda limit: limit.name)
def test_every_library_with_pytorchs_schedules_has_the_limit(limit):
    libraries = list_split_backward_libraries()
    missing = []
    for library, tool in libraries:
        software = {"training.library": library, "training.tool": tool}
        issues = check_library_support(ZB_V.replace(CHANGES_BY_LIMIT[limit] | software))
        if not any(issue.problem.endswith(limit.name) for issue in issues):
            missing.append(library)

    assert {"ddp", "fsdp", "torchtitan"} <= {library for library, _ in libraries}
    assert not limit.applies(ZB_V, ZB_V.parallelism)
    assert missing == ["torchtitan-0.4"] * (limit is COMPILED_SPLIT_BACKWARD)


@pytest.mark.parametrize("limit", BACKEND_LIMITS, ids=lambda limit: limit.name)
def test_real_runs_refuse_the_limit(limit):
    plan = freeze_plan(ZB_V.replace(CHANGES_BY_LIMIT[limit]))

    with pytest.raises(PlanError, match=re.escape(f"PyTorch does not support {limit.name}")):
        plan_checks.check_runnable(plan)


def test_real_runs_know_no_limit_of_pytorch_that_libraries_lack():
    """A check that blames PyTorch, or that reads how a schedule splits, belongs in the table."""
    source = Path(plan_checks.__file__).read_text("utf-8")
    blaming = {
        function.name
        for function in ast.walk(ast.parse(source))
        if isinstance(function, ast.FunctionDef)
        and re.search("PyTorch|DTensor|FSDP2? (would|cannot)|splits_back", ast.unparse(function))
    }

    assert blaming == {"_torch_issues"}


def test_search_under_compiled_blocks_splits_no_backward_pass():
    plans = [candidate.plan for candidate in search(SLOW_NETWORK).ranked]

    assert plans[0].parallelism.pipeline > 1
    assert not any(splits_backward(plan.parallelism) for plan in plans)


@pytest.mark.parametrize("schedule", ["zb-v", "dualpipe-v"])
@pytest.mark.parametrize("library", ["torchtitan", "torchtitan-compiled", "torchtitan-0.4"])
def test_default_checkpointing_cannot_launch_or_be_exported(library, schedule):
    layout = {"parallelism.pipeline": 4, "parallelism.tensor": 4, "parallelism.schedule": schedule}
    plan = SLOW_NETWORK.replace(layout | {"training.library": library})

    assert simulate(plan).status == "cannot_launch"
    with pytest.raises(PlanError, match="per-operator checkpointing with a schedule that splits"):
        export_plan(plan)


def test_full_checkpointing_launches_at_its_true_cost():
    plan = ZB_V.replace({"training.library": "torchtitan", "parallelism.recompute": "full"})
    result = simulate(plan)

    unsplit = simulate(plan.replace({"parallelism.schedule": "1f1b"}))

    assert result.status == "completed"
    assert 2.3 < result.step_time_s / unsplit.step_time_s < 13 / 4  # the ratio of GEMM passes
    assert "once more for each of its weights" in describe(list_launch_findings(plan))[0]


def test_plan_without_a_library_recomputes_once():
    plan = ZB_V.replace({"parallelism.recompute": "full"})

    unsplit = simulate(plan.replace({"parallelism.schedule": "1f1b"}))

    assert simulate(plan).step_time_s < unsplit.step_time_s


@pytest.mark.parametrize("library", ["torchtitan", "torchtitan-0.4", "fsdp"])
def test_oom_advice_checkpoints_only_with_another_schedule(library):
    changes = {"training.library": library, "model.layers": 32, "model.sequence_length": 8192}
    result = simulate(ZB_V.replace(changes | {"cluster.device": "a100-sxm4-40gb"}))

    remedies = [each["change"] for each in result.to_json()["remedies"]]

    schedules = {each.get("parallelism.schedule") for each in remedies if "recompute" in str(each)}
    assert schedules == {"1f1b"}


@pytest.mark.parametrize("library", ["torchtitan", "torchtitan-2026-08", "torchtitan-0.4"])
def test_torchtitan_cannot_split_a_kv_head(library):
    changes = {"training.library": library, "model.name": "llama3-8b", "parallelism.tensor": 16}

    (issue,) = check_library_support(SLOW_NETWORK.replace(changes))

    assert issue.problem.endswith("more tensor-parallel ranks than key-value heads")
