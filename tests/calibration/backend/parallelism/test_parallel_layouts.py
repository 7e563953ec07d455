"""Every parallel layout learns what one process does, and communicates as predicted.

Communication is recorded at torch's dispatcher; the prediction sees only the plan.
"""

import pytest

torch = pytest.importorskip("torch")

from rehearsal import simulate  # noqa: E402
from rehearsal.calibration.backend.models import build_module  # noqa: E402
from rehearsal.calibration.backend.plan_support.plan_checks import check_runnable  # noqa: E402
from rehearsal.calibration.backend.training.mixed_precision import get_master_weight  # noqa: E402
from rehearsal.calibration.backend.training.optimizers import make_optimizer  # noqa: E402
from rehearsal.calibration.backend.training.training_task import build_comm_table  # noqa: E402
from rehearsal.simulator.errors import PlanError  # noqa: E402
from rehearsal.simulator.prediction.freeze import freeze_plan  # noqa: E402
from tests.calibration.backend.small_plans import GPT, LLAMA, MLA, MLP, MOE, make_plan, shorten  # noqa: E402
from tests.oracles.reference_training import max_relative_error  # noqa: E402

# Three fp32 steps with layout- and CPU-dependent summation order: about a hundred rounding errors
# (1.2e-7) relative to a tensor's largest value.
TOLERANCE = 2e-5

ULYSSES = {"parallelism__context": 2, "parallelism__context_method": "ulysses"}
ZERO2_PIPELINE = {
    "cluster__gpus_per_node": 4,
    "parallelism__zero": 2,
    "parallelism__pipeline": 2,
    "synchronization__bucket": "20 kB",
}
CASES = {
    "DP": (MLP, {}),
    "DP, small buckets": (GPT, {"synchronization__bucket": "20 kB"}),
    "DP, no overlap": (MLP, {"synchronization__overlap": False}),
    "DP of 4, tiny buckets": (
        MLP,
        {"cluster__gpus_per_node": 4, "synchronization__bucket": "1 kB"},
    ),
    "TP, MLP": (MLP, {"parallelism__tensor": 2}),
    "TP, GQA": (LLAMA, {"parallelism__tensor": 2}),
    "SP, full recompute": (
        LLAMA,
        {"parallelism__tensor": 2, "parallelism__sequence": True, "parallelism__recompute": "full"},
    ),
    "TP, MLA": (MLA, {"parallelism__tensor": 2}),
    "SP, MLA": (MLA, {"parallelism__tensor": 2, "parallelism__sequence": True}),
    "PP, 1f1b": (GPT, {"parallelism__pipeline": 2}),
    "PP, gpipe": (
        GPT,
        {
            "cluster__gpus_per_node": 4,
            "parallelism__pipeline": 4,
            "parallelism__schedule": "gpipe",
        },
    ),
    "PP, interleaved": (
        GPT,
        {
            "parallelism__pipeline": 2,
            "parallelism__schedule": "interleaved",
            "parallelism__virtual_stages": 2,
        },
    ),
    "PP, zb-h1": (GPT, {"parallelism__pipeline": 2, "parallelism__schedule": "zb-h1"}),
    "PP, zb-v": (GPT, {"parallelism__pipeline": 2, "parallelism__schedule": "zb-v"}),
    "PP, selective recompute": (
        GPT,
        {"parallelism__pipeline": 2, "parallelism__recompute": "selective"},
    ),
    "DP x TP": (
        GPT,
        {
            "cluster__gpus_per_node": 4,
            "parallelism__tensor": 2,
            "synchronization__bucket": "20 kB",
        },
    ),
    "DP x SP": (
        GPT,
        {
            "cluster__gpus_per_node": 4,
            "parallelism__tensor": 2,
            "parallelism__sequence": True,
            "synchronization__bucket": "10 kB",
        },
    ),
    "TP x PP": (
        GPT,
        {"cluster__gpus_per_node": 4, "parallelism__tensor": 2, "parallelism__pipeline": 2},
    ),
    "PP, first block of each stage recomputed": (
        GPT,
        {
            "parallelism__pipeline": 2,
            "parallelism__layers": [{"match": "block", "stage_blocks": "0", "recompute": "full"}],
        },
    ),
    "EP": (MOE, {"parallelism__expert": 2}),
    "EP, one block replicated": (
        MOE,
        {
            "parallelism__expert": 2,
            "parallelism__layers": [{"match": "block", "blocks": "0", "expert": 1}],
        },
    ),
    "EP x expert DP": (
        MOE,
        {
            "cluster__gpus_per_node": 4,
            "parallelism__expert": 2,
            "synchronization__bucket": "10 kB",
        },
    ),
    "EP x PP": (
        MOE,
        {
            "cluster__gpus_per_node": 4,
            "parallelism__expert": 2,
            "parallelism__pipeline": 2,
            "synchronization__overlap": False,
        },
    ),
    "EP x PP, zb-v, small buckets": (
        MOE,
        {
            "model__layers": 4,
            "cluster__gpus_per_node": 4,
            "parallelism__expert": 2,
            "parallelism__pipeline": 2,
            "parallelism__schedule": "zb-v",
            "synchronization__bucket": "20 kB",
        },
    ),
    "EP x TP": (
        MOE,
        {"cluster__gpus_per_node": 4, "parallelism__expert": 2, "parallelism__tensor": 2},
    ),
    "EP x SP, full recompute": (
        MOE,
        {
            "cluster__gpus_per_node": 4,
            "parallelism__expert": 2,
            "parallelism__tensor": 2,
            "parallelism__sequence": True,
            "parallelism__recompute": "full",
        },
    ),
    "MoE x SP": (MOE, {"parallelism__tensor": 2, "parallelism__sequence": True}),
    "EP x ZeRO-1": (
        MOE,
        {"cluster__gpus_per_node": 4, "parallelism__expert": 2, "parallelism__zero": 1},
    ),
    "EP x FSDP": (MOE, {"parallelism__expert": 2, "parallelism__zero": 3}),
    "CP, all-gather": (
        LLAMA,
        {"parallelism__context": 2, "parallelism__context_method": "all-gather"},
    ),
    "CP, method per block": (
        LLAMA,
        {
            "parallelism__context": 2,
            "parallelism__layers": [
                {"match": "block", "blocks": "1:", "context_method": "all-gather"}
            ],
        },
    ),
    "CP, one block on the full sequence": (
        LLAMA,
        {
            "parallelism__context": 2,
            "parallelism__layers": [{"match": "block", "blocks": "0", "context": 1}],
        },
    ),
    "CP, ring of 2": (LLAMA, {"parallelism__context": 2}),
    "CP, ring of 2, selective recompute": (
        LLAMA,
        {"parallelism__context": 2, "parallelism__recompute": "selective"},
    ),
    "CP, ring of 4": (LLAMA, {"cluster__gpus_per_node": 4, "parallelism__context": 4}),
    "Ulysses, KV heads that the ranks do not divide": (
        LLAMA,
        {**ULYSSES, "model__hidden": 48, "model__heads": 6, "model__kv_heads": 3},
    ),
    "Ulysses of 4, selective recompute": (
        LLAMA,
        {
            **ULYSSES,
            "cluster__gpus_per_node": 4,
            "parallelism__context": 4,
            "parallelism__recompute": "selective",
        },
    ),
    "Ulysses in one block, a balanced ring in the other": (
        LLAMA,
        {
            "parallelism__context": 2,
            "parallelism__layers": [{"match": "block", "blocks": "1", "context_method": "ulysses"}],
        },
    ),
    "CP x DP x TP": (
        LLAMA,
        {
            "cluster__gpus_per_node": 8,
            "parallelism__context": 2,
            "parallelism__context_method": "all-gather",
            "parallelism__tensor": 2,
        },
    ),
    "CP x EP x PP": (
        MOE,
        {
            "cluster__gpus_per_node": 4,
            "parallelism__context": 2,
            "parallelism__context_method": "all-gather",
            "parallelism__expert": 2,
            "parallelism__pipeline": 2,
        },
    ),
    "ZeRO-1": (GPT, {"parallelism__zero": 1}),
    "ZeRO-1 x TP": (
        LLAMA,
        {"cluster__gpus_per_node": 4, "parallelism__zero": 1, "parallelism__tensor": 2},
    ),
    "ZeRO-1, overlapped all-gather": (
        GPT,
        {
            "parallelism__zero": 1,
            "parallelism__overlap_gather": True,
            "synchronization__bucket": "20 kB",
        },
    ),
    "ZeRO-2": (GPT, {"parallelism__zero": 2, "synchronization__bucket": "20 kB"}),
    "ZeRO-2, one reduction per step": (
        MLP,
        {
            "parallelism__zero": 2,
            "parallelism__reduce_each": False,
            "synchronization__overlap": False,
        },
    ),
    "ZeRO-2 of 3, uneven buckets, overlapped all-gather": (
        MLP,
        {
            "batch__global": 18,
            "cluster__gpus_per_node": 3,
            "parallelism__zero": 2,
            "parallelism__overlap_gather": True,
            "synchronization__bucket": "4 kB",
        },
    ),
    "ZeRO-2, hybrid sharding": (
        GPT,
        {
            "cluster__gpus_per_node": 4,
            "parallelism__zero": 2,
            "parallelism__shard": 2,
            "parallelism__all_reduce_each": False,
            "synchronization__bucket": "20 kB",
        },
    ),
    "ZeRO-2 x SP": (
        LLAMA,
        {
            "cluster__gpus_per_node": 4,
            "parallelism__zero": 2,
            "parallelism__tensor": 2,
            "parallelism__sequence": True,
            "synchronization__bucket": "10 kB",
        },
    ),
    "ZeRO-2 x CP": (
        LLAMA,
        {
            "cluster__gpus_per_node": 4,
            "parallelism__zero": 2,
            "parallelism__context": 2,
            "synchronization__bucket": "10 kB",
        },
    ),
    "ZeRO-2 x PP, interleaved, tied embedding": (
        GPT,
        {
            **ZERO2_PIPELINE,
            "parallelism__schedule": "interleaved",
            "parallelism__virtual_stages": 2,
        },
    ),
    "ZeRO-2 x PP, zb-v, a reduction per micro-batch": (
        GPT,
        {**ZERO2_PIPELINE, "parallelism__schedule": "zb-v", "parallelism__reduce_each": True},
    ),
    "ZeRO-2 x PP, DualPipe": (GPT, {**ZERO2_PIPELINE, "parallelism__schedule": "dualpipe"}),
    "FSDP": (GPT, {"parallelism__zero": 3}),
    "FSDP, untied embeddings": (LLAMA, {"parallelism__zero": 3}),
    "FSDP, no reshard, one reduction per step": (
        LLAMA,
        {"parallelism__zero": 3, "parallelism__reshard": False, "parallelism__reduce_each": False},
    ),
    "FSDP, one unsharded block": (
        GPT,
        {
            "parallelism__zero": 3,
            "parallelism__layers": [{"match": "block", "blocks": "0", "zero": 0}],
        },
    ),
    "HSDP of blocks only, one not resharded": (
        LLAMA,
        {
            "cluster__gpus_per_node": 4,
            "parallelism__zero": 3,
            "parallelism__shard": 2,
            "parallelism__all_reduce_each": False,
            "parallelism__layers": [
                {"match": "embedding", "zero": 0},
                {"match": "head", "zero": 0},
                {"match": "block", "blocks": "0", "reshard": False},
            ],
        },
    ),
    "FSDP, root only": (GPT, {"parallelism__zero": 3, "parallelism__gather": "model"}),
    "FSDP, MLP": (MLP, {"parallelism__zero": 3}),
    "FSDP of 4, uneven shards": (MLP, {"cluster__gpus_per_node": 4, "parallelism__zero": 3}),
    "FSDP of 3 x TP, uneven shards": (
        GPT,
        {
            "model__hidden": 40,
            "model__vocabulary": 44,
            "cluster__gpus_per_node": 6,
            "parallelism__zero": 3,
            "parallelism__tensor": 2,
            "batch__global": 6,
        },
    ),
    "HSDP": (
        GPT,
        {"cluster__gpus_per_node": 4, "parallelism__zero": 3, "parallelism__shard": 2},
    ),
    "FSDP x SP": (
        LLAMA,
        {
            "cluster__gpus_per_node": 4,
            "parallelism__zero": 3,
            "parallelism__tensor": 2,
            "parallelism__sequence": True,
        },
    ),
    "HSDP, shard group of 1": (LLAMA, {"parallelism__zero": 3, "parallelism__shard": 1}),
    "FSDP x PP, resharded": (
        GPT,
        {"cluster__gpus_per_node": 4, "parallelism__zero": 3, "parallelism__pipeline": 2},
    ),
    "FSDP x PP, zb-v": (
        LLAMA,
        {
            "model__layers": 4,
            "batch__micro": 1,
            "cluster__gpus_per_node": 4,
            "parallelism__zero": 3,
            "parallelism__reshard": False,
            "parallelism__pipeline": 2,
            "parallelism__schedule": "zb-v",
        },
    ),
    "DP x PP, gpipe": (
        GPT,
        {
            "cluster__gpus_per_node": 4,
            "parallelism__pipeline": 2,
            "parallelism__schedule": "gpipe",
        },
    ),
    "DP x PP, zb-h1": (
        GPT,
        {
            "cluster__gpus_per_node": 4,
            "parallelism__pipeline": 2,
            "parallelism__schedule": "zb-h1",
            "synchronization__bucket": "20 kB",
        },
    ),
    "PP, DualPipeV": (
        GPT,
        {
            "cluster__gpus_per_node": 2,
            "parallelism__pipeline": 2,
            "parallelism__schedule": "dualpipe-v",
        },
    ),
    "PP, DualPipe": (
        GPT,
        {
            "cluster__gpus_per_node": 4,
            "parallelism__pipeline": 4,
            "parallelism__schedule": "dualpipe",
        },
    ),
    "DP x PP, DualPipe": (
        GPT,
        {
            "cluster__gpus_per_node": 4,
            "parallelism__pipeline": 2,
            "parallelism__schedule": "dualpipe",
            "synchronization__bucket": "20 kB",
        },
    ),
    "FSDP x PP, DualPipe": (
        LLAMA,
        {
            "batch__micro": 1,
            "cluster__gpus_per_node": 4,
            "parallelism__zero": 3,
            "parallelism__reshard": False,
            "parallelism__pipeline": 2,
            "parallelism__schedule": "dualpipe",
        },
    ),
    "DP, L-BFGS": (MLP, {"training__optimizer": "lbfgs"}),
}


@pytest.mark.parametrize("case", CASES)
def test_parallel_layout_learns_like_one_process_and_sends_the_predicted_messages(
    worlds, case, stored_ledger
):
    plan_toml, overrides = CASES[case]
    plan = shorten(make_plan(plan_toml, **overrides))
    reports, expected = worlds.train_with_reference(plan)
    for report in reports:
        assert max_relative_error(report.trained_parameters, expected) < TOLERANCE
    trained_names = {name for report in reports for name in report.trained_parameters}
    tied_name = f"layers.{len(plan.build_model().layers) - 1}.logits.weight"
    assert set(expected) - trained_names <= {tied_name}
    assert simulate(plan).ledger == build_comm_table(reports)
    stored_ledger.check(plan, build_comm_table(reports))


THREE_RANKS = {"cluster__gpus_per_node": 3, "batch__global": 6}
MUON_CASES = {
    "ZeRO-1": (LLAMA, {"parallelism__zero": 1}),
    "ZeRO-2, uneven shards": (MOE, {**THREE_RANKS, "parallelism__zero": 2}),
    "FSDP, uneven shards": (MOE, {**THREE_RANKS, "parallelism__zero": 3}),
    "FSDP x EP, experts sharded by row": (
        MOE,
        {
            "model__experts": 2,
            "batch__global": 4,
            "cluster__gpus_per_node": 4,
            "parallelism__zero": 3,
            "parallelism__expert": 2,
        },
    ),
}


@pytest.mark.parametrize("case", MUON_CASES)
def test_sharded_muon_learns_like_one_process_and_sends_the_predicted_messages(worlds, case):
    """Muon orthogonalizes in bf16, which rounds to 2^-8 in each of 15 GEMMs.

    Orthogonalizing the shards separately would give errors near 0.1.
    """
    plan_toml, overrides = MUON_CASES[case]
    plan = shorten(make_plan(plan_toml, training__optimizer="muon", **overrides))
    check_runnable(freeze_plan(plan))
    reports, expected = worlds.train_with_reference(plan)
    assert max(max_relative_error(report.trained_parameters, expected) for report in reports) < 5e-3
    assert simulate(plan).ledger == build_comm_table(reports)


def test_muon_equals_torch_muon_for_block_matrices_and_adam_for_other_parameters():
    """The plan is bf16, so the updates apply to fp32 master weights."""
    overrides = {"training__precision": "bf16", "cluster__device": "h100-sxm"}
    plan = freeze_plan(make_plan(LLAMA, training__optimizer="muon", **overrides))
    parameters = dict(build_module(plan.built_model, dtype=torch.bfloat16).named_parameters())
    optimizer = make_optimizer(plan, list(parameters.values()))
    copies = {name: parameter.detach().float() for name, parameter in parameters.items()}
    in_blocks = {name for name in copies if name.startswith(("layers.1.", "layers.2."))}
    matrices = {name for name in in_blocks if copies[name].dim() == 2}
    lr = optimizer.defaults["lr"]
    references = (
        torch.optim.Muon(
            [copies[name] for name in matrices], lr, weight_decay=0, adjust_lr_fn="match_rms_adamw"
        ),
        torch.optim.Adam([copies[name] for name in copies.keys() - matrices], lr),
    )
    generator = torch.Generator().manual_seed(0)
    for _ in range(2):
        for name, parameter in parameters.items():
            parameter.grad = torch.randn(parameter.shape, generator=generator).bfloat16()
            copies[name].grad = parameter.grad.float()
        for stepping_optimizer in (optimizer, *references):
            stepping_optimizer.step()
    for name, parameter in parameters.items():
        torch.testing.assert_close(get_master_weight(optimizer, parameter), copies[name])


def test_fp16_gradients_halve_the_all_reduce_size(worlds):
    """DDP's compression turns 11944 bytes of fp32 gradients into 5972.

    The weights differ by fp16's rounding, 2^-11 of each gradient.
    """
    plan = make_plan(MLP, training__gradient_precision="fp16")
    reports, expected = worlds.train_with_reference(plan)
    assert max(max_relative_error(report.trained_parameters, expected) for report in reports) < 1e-3
    (all_reduce_row,) = build_comm_table(reports)
    assert (all_reduce_row.op, all_reduce_row.axis, all_reduce_row.bytes, all_reduce_row.count) == (
        "all-reduce",
        "data",
        5972,
        1,
    )
    assert simulate(plan).ledger == (all_reduce_row,)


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
                "cluster__gpus_per_node": 4,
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
        check_runnable(freeze_plan(plan))
    (issue,) = caught.value.faults
    (key,) = rule.keys() - {"match", "blocks"}
    assert issue.key == f"parallelism.layers[0].{key}"
    assert issue.problem.startswith(problem)
