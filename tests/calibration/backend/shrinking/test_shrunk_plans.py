"""Every example plan runs once scaled down to this machine, and obeys NCCL's rules."""

import math
from functools import cache

import pytest

from tests.paths import ROOT

pytest.importorskip("torch")

from rehearsal.calibration.backend.benchmarks import run_benchmark
from rehearsal.calibration.backend.execution_options import ExecutionOptions
from rehearsal.calibration.backend.shrinking.local_hardware import Hardware
from rehearsal.calibration.backend.shrinking.shrink_plan import shrink_plan
from rehearsal.calibration.backend.validating.validation import predict_and_run
from rehearsal.simulator.cli.command_io import load_plan
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.prediction.similarity_search.plan import SimilaritySearchPlan
from tests.calibration.backend.nccl_rules import check_nccl_rules

PLANS = sorted((ROOT / "plans").glob("*.toml"))
# These shrink to the layouts of llama3-70b-64gpu and gpt-175b-512gpu, so they run one replica.
SIMILAR_PLANS = {"llama3-405b-2048gpu", "gpt-1t-3072gpu"}
SHORT_RUN = ExecutionOptions(steps=1, warm_up=2, is_profiled=False)


@cache
def run_and_check(plan, worlds):
    """Run a plan once; return its comparison with the prediction and its NCCL rule violations."""
    if plan.synchronization.has_threads:  # never on GPUs
        return predict_and_run("plan", plan, SHORT_RUN), []
    result = check_nccl_rules(
        plan, worlds=worlds, warm_up=1 if plan.parallelism.pipeline > 1 else 2
    )
    return result.comparison, result.violations


def keep_one_replica(plan):
    dp_size = plan.parallelism.data
    return plan.replace(
        {
            "parallelism.data": 1,
            "batch.global": plan.batch.global_ // dp_size,
            "cluster.gpus_per_node": plan.world_size // dp_size,
        }
    )


@pytest.mark.parametrize("path", PLANS, ids=lambda path: path.stem)
def test_scaled_down_example_plan_sends_the_predicted_messages(path, worlds, stored_ledger):
    plan = shrink_plan(load_plan(str(path), ()), Hardware("cpu", 2)).plan
    if isinstance(plan, SimilaritySearchPlan):
        pytest.importorskip("faiss")
    if not isinstance(plan, Plan):
        assert run_benchmark(plan, SHORT_RUN).is_comm_as_predicted
        return
    if path.stem in SIMILAR_PLANS:
        plan = keep_one_replica(plan)
    comparison, violations = run_and_check(plan.replace(title="", description=""), worlds)
    assert comparison.comm_mismatches == []
    stored_ledger.check_comparison(comparison)
    assert comparison.measured.losses
    assert all(map(math.isfinite, comparison.measured.losses))
    assert violations == []
