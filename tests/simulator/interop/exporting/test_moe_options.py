"""MoE dispatchers, fusions and CUDA graphs in imports, exports and searches."""

import pytest

from rehearsal import PlanError, export_plan, search
from rehearsal.simulator.prediction.freeze import freeze_plan
from tests.simulator.interop.exporting.helpers import MOE_SOFTWARE, make_moe_plan, make_plan
from tests.simulator.interop.importing.helpers import (
    MEGATRON_COMMAND,
    has_warning,
    import_files,
    plan_values,
)

MOE_COMMAND = f"{MEGATRON_COMMAND} --swiglu --num-experts 64 --expert-model-parallel-size 8"
FLEX = "--moe-token-dispatcher-type flex"


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ("", {"training.moe_dispatcher": "nccl", "training.permute_fusion": False}),
        ("", {"parallelism.expert_imbalance": None}),
        ("--moe-token-dispatcher-type alltoall", {"training.moe_dispatcher": "nccl"}),
        (FLEX, {"training.moe_dispatcher": "deepep", "parallelism.expert_neighbours": 8}),
        (f"{FLEX} --moe-flex-dispatcher-backend hybridep", {"training.moe_dispatcher": "hybridep"}),
        ("--moe-router-force-load-balancing", {"parallelism.expert_imbalance": 1}),
        ("--moe-router-fusion", {"training.router_fusion": True}),
        ("--moe-router-num-groups 8 --moe-router-group-topk 4", {"model.node_limit": 4}),
        (
            "--cuda-graph-impl transformer_engine --cuda-graph-scope attn moe_router",
            {"training.cuda_graph": False, "training.cuda_graph_modules": ("attention", "router")},
        ),
        ("--enable-cuda-graph", {"training.cuda_graph_modules": ("attention", "mlp", "moe")}),
        (
            "--cuda-graph-impl local --cuda-graph-scope full_iteration",
            {"training.cuda_graph": True},
        ),
        ("--cuda-graph-modules attn", {"training.cuda_graph_modules": None}),
    ],
)
def test_megatron_options_are_imported(options, expected, tmp_path):
    result = import_files(tmp_path, {"job.sh": f"{MOE_COMMAND} {options}"})
    assert plan_values(result.plan, expected) == expected
    assert not has_warning(result, "not recognized")


@pytest.mark.parametrize(
    ("setup", "expected", "num_guesses"),
    [
        ("", ["transformer-engine", "nccl"], 2),
        ("pip install megatron-core==0.20.1", ["loop", "allgather"], 0),
    ],
)
def test_one_release_gives_both_of_megatrons_defaults(setup, expected, num_guesses, tmp_path):
    plan = import_files(tmp_path, {"job.sh": f"{setup}\n{MOE_COMMAND}"}).plan
    assert [plan.training.grouped_gemm, plan.training.moe_dispatcher] == expected
    assert sum("Megatron-Core 0.21" in str(guess) for guess in plan.imported.guesses) == num_guesses


def test_swift_has_megatrons_moe_options_but_its_own_dispatcher(tmp_path):
    command = (
        "NPROC_PER_NODE=8 megatron sft --model Qwen/Qwen3-30B-A3B --expert_model_parallel_size 8"
        " --max_length 8192 --mtp_num_layers 1 --moe_expert_capacity_factor 2"
    )
    expected = {"model.mtp_layers": 1, "model.capacity_factor": 2}
    expected |= {"training.moe_dispatcher": "nccl"}
    assert plan_values(import_files(tmp_path, {"job.sh": command}).plan, expected) == expected


@pytest.mark.parametrize(("library", "changes"), MOE_SOFTWARE)
def test_export_imports_as_the_same_moe_layers(library, changes, tmp_path):
    plan = make_moe_plan(library, changes)
    imported = import_files(tmp_path, {"job.sh": export_plan(plan)}, "cluster.device=h100").plan
    before, after = freeze_plan(plan), freeze_plan(imported)
    assert after.shard_spec.experts == before.shard_spec.experts
    assert after.profile.moe == before.profile.moe


@pytest.mark.parametrize(
    ("library", "changes", "hint"),
    [
        ("torchtitan", {"training.moe_dispatcher": "allgather"}, '"deepep" or "nccl"'),
        ("megatron-lm", {"training.cuda_graph_modules": ["moe"]}, "static shapes"),
        ("megatron-lm", {"training.cuda_graph_modules": ["preprocess"]}, 'add "router"'),
    ],
)
def test_export_names_what_the_library_cannot_run(library, changes, hint):
    with pytest.raises(PlanError, match=hint):
        export_plan(make_moe_plan(library, changes))


def test_search_prefers_narrower_ep_under_a_real_router_and_with_allgather():
    def best_ep_size(dispatcher, **balance):
        fixed = {"tensor": 1, "pipeline": 1, "context": 1, "zero": 1, "recompute": "none"}
        plan = make_plan(
            "megatron-lm",
            {"name": "qwen3-235b-a22b", "layers": 2},
            nodes=16,
            batch={"global": 256, "micro": 4},
            parallelism=fixed | balance,
            training={"moe_dispatcher": dispatcher},
            cluster={"device": "gb200", "gpus_per_node": 4},
        )
        return search(plan, keep=[*fixed, "micro"]).best.parallelism.expert

    widest = best_ep_size("hybridep", expert_imbalance=1.0)
    assert best_ep_size("hybridep") < widest
    assert best_ep_size("allgather", expert_imbalance=1.0) < widest
