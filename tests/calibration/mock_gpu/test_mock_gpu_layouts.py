"""On the mock GPU, each layout has the predicted ledger and the predicted peak of its tensors.

The GPU suite's plans run at the size that they have on an H100. The mock cannot show values, times,
races between streams, or a hang in NCCL.
"""

import pytest

pytest.importorskip("torch")

from rehearsal.calibration.backend.execution_options import ExecutionOptions
from rehearsal.calibration.backend.validating.validation import Validation, predict_and_run
from rehearsal.calibration.machine.plan_validation import PARALLEL_LAYOUTS, built_in_plans
from tests.calibration.backend.layout_plans import build_named_plan, layout_case, scheme_case
from tests.calibration.backend.small_plans import LLAMA, make_plan

pytestmark = pytest.mark.mock_gpu

# DDP rebuilds its buckets in the second step.
OPTIONS = ExecutionOptions(device="cuda", warm_up=2, steps=1, is_profiled=False)
MAX_PEAK_ERROR = 0.03
LLAMA_SIZES = {"family": "llama", "layers": 8, "kv_heads": 8, "feed_forward": 11008}


def run_on_mock(plan):
    comparison = predict_and_run("plan", plan, OPTIONS)
    assert comparison.measured.is_mock
    assert comparison.comm_mismatches == []
    return comparison


def get_suite_plan(name):
    return dict(built_in_plans("cuda", is_toy=False))[name]


@pytest.mark.parametrize("name", PARALLEL_LAYOUTS)
def test_layout_of_the_gpu_suite_has_the_predicted_ledger_and_allocated_peak(name):
    assert abs(run_on_mock(get_suite_plan(name)).memory["allocated"].error) < MAX_PEAK_ERROR


@pytest.mark.parametrize("name", ["data", "DiLoCo"])
def test_llama_has_the_predicted_allocated_peak(name):
    """Its RMSNorm must be the unfused one, and its weights outweigh its activations."""
    sizes = LLAMA_SIZES | {"sequence_length": 4096}
    plan = get_suite_plan(name).replace({f"model.{key}": size for key, size in sizes.items()})
    assert abs(run_on_mock(plan).memory["allocated"].error) < 0.005


@pytest.mark.parametrize(
    "name",
    [
        "schedule dualpipe",
        "fp16 with experts",
        "power-sgd",
        "all-reduce on a graph",
        "downpour, 2 devices",
        "d-psgd",
    ],
)
def test_small_plan_has_the_predicted_ledger(name):
    run_on_mock(build_named_plan(name))


@pytest.mark.parametrize("precision", ["bf16", "fp32"])
def test_ring_attention_runs_with_heads_whose_width_is_no_multiple_of_8(precision):
    changes = {"model__hidden": 400, "model__sequence_length": 64, "training__precision": precision}
    plan_toml, overrides = layout_case(LLAMA, 2, changes, context=2, context_method="ring")
    run_on_mock(make_plan(plan_toml, **overrides, cluster__device="h100"))


def on_topology(name, scheme="all-reduce", gpus_per_node=1, **synchronization):
    cluster = {"cluster__network__topology": name, "cluster__device": "h100"}
    plan_toml, overrides = scheme_case(scheme, 2, gpus_per_node, cluster, **synchronization)
    return make_plan(plan_toml, **overrides)


@pytest.mark.parametrize(
    "plan",
    [on_topology("leaf-spine"), on_topology("star", "diloco", 2, period=2, workers=2)],
    ids=["leaf-spine", "diloco on a star"],
)
def test_nccl_runs_its_own_all_reduce_behind_switches(plan):
    comparison = run_on_mock(plan)
    assert "send/recv calls" not in Validation([comparison]).text()


def test_report_lists_the_python_sends_that_replace_nccl():
    comparison = run_on_mock(on_topology("leaf-spine", algorithm="recursive-doubling"))
    line = (
        'synchronization.algorithm: "recursive-doubling"'
        " (send/recv calls run recursive-doubling in place of NCCL's all-reduce)"
    )
    assert line in " ".join(Validation([comparison]).text().split())


@pytest.mark.parametrize("name", ["parameter-server", "ad-psgd"])
def test_report_lists_that_gloo_is_predicted_as_tcp(name):
    comparison = run_on_mock(build_named_plan(name))
    assert comparison.predicted.plan.cluster.network.link == "ethernet-400"
    assert '"infiniband-ndr" → "ethernet-400" (Gloo uses TCP' in Validation([comparison]).text()
    changes = comparison.to_json()["measured"]["changed_keys"]
    assert {each["key"]: each["used"] for each in changes}["cluster.network.link"] == "ethernet-400"
