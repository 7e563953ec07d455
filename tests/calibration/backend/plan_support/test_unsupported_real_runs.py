"""Real runs reject simulation-only settings by key, before any rank starts."""

import pytest

from rehearsal.calibration.backend.plan_support.plan_checks import check_runnable
from rehearsal.simulator.errors import PlanError
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.prediction.freeze import freeze_plan

TRANSFORMER = {
    "family": "llama",
    "layers": 4,
    "hidden": 32,
    "heads": 4,
    "feed_forward": 48,
    "sequence_length": 8,
    "vocabulary": 64,
}
EXPERTS = {"experts": 4, "top_k": 1, "expert_feed_forward": 16}


def make_plan(parallelism, model=(), training=()):
    return Plan.from_mapping(
        {
            "model": TRANSFORMER | dict(model),
            "batch": {"global": 16, "micro": 1},
            "parallelism": parallelism,
            "training": {"precision": "fp32", **dict(training)},
            "cluster": {"device": "v100", "nodes": 1, "gpus_per_node": 4, "fabric": "nvlink-2"},
        }
    )


PIPELINE_WITH_ZERO3 = {"pipeline": 2, "zero": 3}
UNSUPPORTED_PLANS = {
    "parallelism.reshard": make_plan(PIPELINE_WITH_ZERO3 | {"schedule": "zb-h1"}),
    "parallelism.reduce_each": make_plan(PIPELINE_WITH_ZERO3 | {"reduce_each": True}),
    "parallelism.zero": make_plan(
        PIPELINE_WITH_ZERO3 | {"schedule": "zb-v", "reshard": False},
        {"family": "gpt", "feed_forward": 128},
    ),
    "parallelism.expert_tensor": make_plan(
        {"tensor": 2, "sequence": True, "expert": 2, "expert_tensor": 1}, EXPERTS
    ),
    "model.sequence_length": make_plan(
        {"context": 4, "context_balanced": False, "expert": 2}, EXPERTS
    ),
    "parallelism.tensor": make_plan({"tensor": 4}, {"kv_heads": 2}),
    "parallelism.recompute": make_plan({"pipeline": 4, "schedule": "zb-h1", "recompute": "full"}),
    "training.optimizer": make_plan({"zero": 1}, training={"optimizer": "lbfgs"}),
    "synchronization.scheme": make_plan({"pipeline": 2}).replace(
        {"synchronization.scheme": "parameter-server"}
    ),
    "synchronization.sum_on": make_plan({}).replace(
        {"synchronization.scheme": "parameter-server", "synchronization.sum_on": "devices"}
    ),
}


@pytest.mark.parametrize("key", UNSUPPORTED_PLANS)
def test_unsupported_setting_is_rejected_with_its_key(key):
    with pytest.raises(PlanError) as exc_info:
        check_runnable(freeze_plan(UNSUPPORTED_PLANS[key]))
    assert [issue.key for issue in exc_info.value.faults] == [key]


@pytest.mark.parametrize("is_balanced", [True, False])
def test_moe_with_two_context_parallel_ranks_and_four_experts_is_runnable(is_balanced):
    """Tokens 0 1 6 7 of eight go to experts 0 1 2 3, and so do tokens 0 1 2 3.

    With four CP ranks, each has two tokens, which cannot reach four experts.
    """
    parallelism = {"context": 2, "context_balanced": is_balanced}
    check_runnable(freeze_plan(make_plan(parallelism | {"expert": 2}, EXPERTS)))
