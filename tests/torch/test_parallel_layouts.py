"""Every parallel layout matches one process and the predicted communication.

Communication is recorded at torch's dispatcher; the prediction sees only the plan.
"""

import pytest

torch = pytest.importorskip("torch")

from small_plans import GPT, LLAMA, MLP, MOE, WorldPool, make_plan  # noqa: E402

from rehearsal import simulate  # noqa: E402
from rehearsal.calibration.torch_engine.plan_checks import check_runnable  # noqa: E402
from rehearsal.calibration.torch_engine.task import build_comm_table  # noqa: E402
from rehearsal.simulator.errors import PlanError  # noqa: E402
from tests.oracles.single_process import max_relative_error  # noqa: E402

# Three fp32 steps with layout- and CPU-dependent summation order: about a hundred rounding errors
# (1.2e-7) relative to a tensor's largest value.
TOLERANCE = 2e-5

CASES = {
    "data": (MLP, {}),
    "data, small buckets": (GPT, {"synchronization__bucket": "20 kB"}),
    "data, at the end": (MLP, {"synchronization__overlap": False}),
    "data, 4 replicas of convex buckets": (
        MLP,
        {"cluster__devices_per_node": 4, "synchronization__bucket": "1 kB"},
    ),
    "tensor of a perceptron": (MLP, {"parallelism__tensor": 2}),
    "tensor, grouped queries": (LLAMA, {"parallelism__tensor": 2}),
    "sequence, recomputed": (
        LLAMA,
        {"parallelism__tensor": 2, "parallelism__sequence": True, "parallelism__recompute": "full"},
    ),
    "pipeline, 1f1b": (GPT, {"parallelism__pipeline": 2}),
    "pipeline, gpipe": (
        GPT,
        {
            "cluster__devices_per_node": 4,
            "parallelism__pipeline": 4,
            "parallelism__schedule": "gpipe",
        },
    ),
    "pipeline, interleaved": (
        GPT,
        {
            "parallelism__pipeline": 2,
            "parallelism__schedule": "interleaved",
            "parallelism__virtual_stages": 2,
        },
    ),
    "pipeline, zb-h1": (GPT, {"parallelism__pipeline": 2, "parallelism__schedule": "zb-h1"}),
    "pipeline, zb-v": (GPT, {"parallelism__pipeline": 2, "parallelism__schedule": "zb-v"}),
    "pipeline, recomputed": (
        GPT,
        {"parallelism__pipeline": 2, "parallelism__recompute": "selective"},
    ),
    "data x tensor": (
        GPT,
        {
            "cluster__devices_per_node": 4,
            "parallelism__tensor": 2,
            "synchronization__bucket": "20 kB",
        },
    ),
    "data x sequence": (
        GPT,
        {
            "cluster__devices_per_node": 4,
            "parallelism__tensor": 2,
            "parallelism__sequence": True,
            "synchronization__bucket": "10 kB",
        },
    ),
    "tensor x pipeline": (
        GPT,
        {"cluster__devices_per_node": 4, "parallelism__tensor": 2, "parallelism__pipeline": 2},
    ),
    "pipeline, first block of each stage recomputed": (
        GPT,
        {
            "parallelism__pipeline": 2,
            "parallelism__layers": [{"match": "block", "stage_blocks": "0", "recompute": "full"}],
        },
    ),
    "experts": (MOE, {"parallelism__expert": 2}),
    "experts, those of one block on every rank": (
        MOE,
        {
            "parallelism__expert": 2,
            "parallelism__layers": [{"match": "block", "blocks": "0", "expert": 1}],
        },
    ),
    "experts, each on two of four ranks": (
        MOE,
        {
            "cluster__devices_per_node": 4,
            "parallelism__expert": 2,
            "synchronization__bucket": "10 kB",
        },
    ),
    "experts x pipeline": (
        MOE,
        {
            "cluster__devices_per_node": 4,
            "parallelism__expert": 2,
            "parallelism__pipeline": 2,
            "synchronization__overlap": False,
        },
    ),
    "experts of two stages in buckets, zb-v": (
        MOE,
        {
            "model__layers": 4,
            "cluster__devices_per_node": 4,
            "parallelism__expert": 2,
            "parallelism__pipeline": 2,
            "parallelism__schedule": "zb-v",
            "synchronization__bucket": "20 kB",
        },
    ),
    "experts x tensor": (
        MOE,
        {"cluster__devices_per_node": 4, "parallelism__expert": 2, "parallelism__tensor": 2},
    ),
    "experts x sequence, recomputed": (
        MOE,
        {
            "cluster__devices_per_node": 4,
            "parallelism__expert": 2,
            "parallelism__tensor": 2,
            "parallelism__sequence": True,
            "parallelism__recompute": "full",
        },
    ),
    "experts whose features tensor ranks divide": (
        MOE,
        {"parallelism__tensor": 2, "parallelism__sequence": True},
    ),
    "experts x optimizer": (
        MOE,
        {"cluster__devices_per_node": 4, "parallelism__expert": 2, "parallelism__zero": 1},
    ),
    "experts x states, each expert on one rank": (
        MOE,
        {"parallelism__expert": 2, "parallelism__zero": 3},
    ),
    "context": (LLAMA, {"parallelism__context": 2, "parallelism__context_method": "all-gather"}),
    "context, a ring in one block and gathered in others": (
        LLAMA,
        {
            "parallelism__context": 2,
            "parallelism__layers": [
                {"match": "block", "blocks": "1:", "context_method": "all-gather"}
            ],
        },
    ),
    "context, a block of whole samples": (
        LLAMA,
        {
            "parallelism__context": 2,
            "parallelism__layers": [{"match": "block", "blocks": "0", "context": 1}],
        },
    ),
    "context around a ring of two": (LLAMA, {"parallelism__context": 2}),
    "context around a ring of two, attention recomputed": (
        LLAMA,
        {"parallelism__context": 2, "parallelism__recompute": "selective"},
    ),
    "context around a ring of four": (
        LLAMA,
        {"cluster__devices_per_node": 4, "parallelism__context": 4},
    ),
    "context x data x tensor": (
        LLAMA,
        {
            "cluster__devices_per_node": 8,
            "parallelism__context": 2,
            "parallelism__context_method": "all-gather",
            "parallelism__tensor": 2,
        },
    ),
    "context of experts in a pipeline": (
        MOE,
        {
            "cluster__devices_per_node": 4,
            "parallelism__context": 2,
            "parallelism__context_method": "all-gather",
            "parallelism__expert": 2,
            "parallelism__pipeline": 2,
        },
    ),
    "optimizer": (GPT, {"parallelism__zero": 1}),
    "optimizer x tensor": (
        LLAMA,
        {"cluster__devices_per_node": 4, "parallelism__zero": 1, "parallelism__tensor": 2},
    ),
    "optimizer, gathered in the forward": (
        GPT,
        {
            "parallelism__zero": 1,
            "parallelism__overlap_gather": True,
            "synchronization__bucket": "20 kB",
        },
    ),
    "gradients": (GPT, {"parallelism__zero": 2, "synchronization__bucket": "20 kB"}),
    "gradients, reduced once at the end": (
        MLP,
        {
            "parallelism__zero": 2,
            "parallelism__reduce_each": False,
            "synchronization__overlap": False,
        },
    ),
    "gradients of three ranks' uneven buckets, gathered in the forward": (
        MLP,
        {
            "batch__global": 18,
            "cluster__devices_per_node": 3,
            "parallelism__zero": 2,
            "parallelism__overlap_gather": True,
            "synchronization__bucket": "4 kB",
        },
    ),
    "gradients over half of the replicas": (
        GPT,
        {
            "cluster__devices_per_node": 4,
            "parallelism__zero": 2,
            "parallelism__shard": 2,
            "synchronization__bucket": "20 kB",
        },
    ),
    "gradients x sequence": (
        LLAMA,
        {
            "cluster__devices_per_node": 4,
            "parallelism__zero": 2,
            "parallelism__tensor": 2,
            "parallelism__sequence": True,
            "synchronization__bucket": "10 kB",
        },
    ),
    "gradients x context": (
        LLAMA,
        {
            "cluster__devices_per_node": 4,
            "parallelism__zero": 2,
            "parallelism__context": 2,
            "synchronization__bucket": "10 kB",
        },
    ),
    "states": (GPT, {"parallelism__zero": 3}),
    "states of untied tables": (LLAMA, {"parallelism__zero": 3}),
    "states, gathered once, reduced once": (
        LLAMA,
        {"parallelism__zero": 3, "parallelism__reshard": False, "parallelism__reduce_each": False},
    ),
    "states but for those of one block": (
        GPT,
        {
            "parallelism__zero": 3,
            "parallelism__layers": [{"match": "block", "blocks": "0", "zero": 0}],
        },
    ),
    "states of blocks alone, one of which stays gathered": (
        LLAMA,
        {
            "cluster__devices_per_node": 4,
            "parallelism__zero": 3,
            "parallelism__shard": 2,
            "parallelism__layers": [
                {"match": "embedding", "zero": 0},
                {"match": "head", "zero": 0},
                {"match": "block", "blocks": "0", "reshard": False},
            ],
        },
    ),
    "states of a perceptron": (MLP, {"parallelism__zero": 3}),
    "states of rows that four ranks do not divide": (
        MLP,
        {"cluster__devices_per_node": 4, "parallelism__zero": 3},
    ),
    "states of uneven rows x tensor, over three": (
        GPT,
        {
            "model__hidden": 40,
            "model__vocabulary": 44,
            "cluster__devices_per_node": 6,
            "parallelism__zero": 3,
            "parallelism__tensor": 2,
            "batch__global": 6,
        },
    ),
    "states over half of the replicas": (
        GPT,
        {"cluster__devices_per_node": 4, "parallelism__zero": 3, "parallelism__shard": 2},
    ),
    "states x sequence": (
        LLAMA,
        {
            "cluster__devices_per_node": 4,
            "parallelism__zero": 3,
            "parallelism__tensor": 2,
            "parallelism__sequence": True,
        },
    ),
    "states of no parts, over two copies": (
        LLAMA,
        {"parallelism__zero": 3, "parallelism__shard": 1},
    ),
    "states x pipeline, dropped after forward": (
        GPT,
        {"cluster__devices_per_node": 4, "parallelism__zero": 3, "parallelism__pipeline": 2},
    ),
    "states of both stages, zb-v": (
        LLAMA,
        {
            "model__layers": 4,
            "batch__micro": 1,
            "cluster__devices_per_node": 4,
            "parallelism__zero": 3,
            "parallelism__reshard": False,
            "parallelism__pipeline": 2,
            "parallelism__schedule": "zb-v",
        },
    ),
    "data x pipeline, gpipe": (
        GPT,
        {
            "cluster__devices_per_node": 4,
            "parallelism__pipeline": 2,
            "parallelism__schedule": "gpipe",
        },
    ),
    "data x pipeline, zb-h1": (
        GPT,
        {
            "cluster__devices_per_node": 4,
            "parallelism__pipeline": 2,
            "parallelism__schedule": "zb-h1",
            "synchronization__bucket": "20 kB",
        },
    ),
    "pipeline, DualPipeV": (
        GPT,
        {
            "cluster__devices_per_node": 2,
            "parallelism__pipeline": 2,
            "parallelism__schedule": "dualpipe-v",
        },
    ),
    "pipeline, both ways": (
        GPT,
        {
            "cluster__devices_per_node": 4,
            "parallelism__pipeline": 4,
            "parallelism__schedule": "dualpipe",
        },
    ),
    "pipeline, both ways x data": (
        GPT,
        {
            "cluster__devices_per_node": 4,
            "parallelism__pipeline": 2,
            "parallelism__schedule": "dualpipe",
            "synchronization__bucket": "20 kB",
        },
    ),
    "pipeline, both ways x states": (
        LLAMA,
        {
            "batch__micro": 1,
            "cluster__devices_per_node": 4,
            "parallelism__zero": 3,
            "parallelism__reshard": False,
            "parallelism__pipeline": 2,
            "parallelism__schedule": "dualpipe",
        },
    ),
    "data, whole gradients for lbfgs": (MLP, {"training__optimizer": "lbfgs"}),
}


@pytest.fixture(scope="module")
def worlds():
    pool = WorldPool()
    yield pool
    pool.close()


def _with_two_microbatches(plan):
    """Reduce a plan without a pipeline to two micro-batches per replica."""
    if plan.parallelism.pipeline > 1 or plan.num_microbatches < 2:
        return plan
    return plan.replace({"batch.global": 2 * plan.batch.micro * plan.parallelism.data})


@pytest.mark.parametrize("case", CASES)
def test_layout_matches_one_process_and_predicted_communication(worlds, case):
    plan_toml, overrides = CASES[case]
    plan = _with_two_microbatches(make_plan(plan_toml, **overrides))
    reports, expected = worlds.train_with_reference(plan)
    for report in reports:
        assert max_relative_error(report.trained_parameters, expected) < TOLERANCE
    trained_names = {name for report in reports for name in report.trained_parameters}
    assert set(expected) - trained_names <= {"layers.5.logits.weight"}  # tied to the embedding
    assert simulate(plan).ledger == build_comm_table(reports)


def test_fp16_gradients_halve_the_all_reduce_size(worlds):
    """DDP's compression turns 11944 bytes of fp32 gradients into 5972.

    The weights differ by fp16's rounding, 2^-11 of each gradient.
    """
    plan = make_plan(MLP, training__gradient_precision="fp16")
    reports, expected = worlds.train_with_reference(plan)
    assert max(max_relative_error(report.trained_parameters, expected) for report in reports) < 1e-3
    (row,) = build_comm_table(reports)
    assert (row.op, row.axis, row.bytes, row.count) == ("all-reduce", "data", 5972, 1)
    assert simulate(plan).ledger == (row,)


@pytest.mark.parametrize(
    ("overrides", "rule", "problem"),
    [
        ({"parallelism__zero": 1}, {"zero": 0}, "a layer at ZeRO stage 0 in a plan with zero = 1"),
        ({"parallelism__zero": 3}, {"zero": 1}, "a layer at ZeRO stage 1 in a plan with zero = 3"),
        (
            {"parallelism__zero": 3, "training__precision": "fp16"},
            {"zero": 0},
            "mixing unsharded fp32 parameters with sharded ones that are all-gathered",
        ),
        (
            {
                "cluster__devices_per_node": 4,
                "parallelism__context": 2,
                "parallelism__tensor": 2,
                "parallelism__sequence": True,
            },
            {"context": 1},
            "a per-layer context setting combined with sequence parallelism",
        ),
    ],
)
def test_unsupported_per_layer_setting_is_rejected(overrides, rule, problem):
    plan = make_plan(
        LLAMA, **overrides, parallelism__layers=[{"match": "block", "blocks": "0", **rule}]
    )
    with pytest.raises(PlanError) as caught:
        check_runnable(plan)
    (issue,) = caught.value.faults
    (key,) = rule.keys() - {"match", "blocks"}
    assert issue.key == f"parallelism.layers[0].{key}"
    assert issue.problem.startswith(problem)
