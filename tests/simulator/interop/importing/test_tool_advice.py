"""A job that follows OOM advice or a search in its tool's options gets what was promised."""

import json

import pytest

from rehearsal import export_plan, search, simulate
from rehearsal.simulator.analyses.search.parallel_layout import get_layout
from rehearsal.simulator.planning.libraries.plan_defaults import check_library_support
from rehearsal.simulator.planning.variants import Variant
from rehearsal.simulator.prediction.memory_savers import MemorySavers
from rehearsal.simulator.prediction.oom_remedies import find_remedies
from rehearsal.simulator.prediction.option_changes import list_option_changes
from rehearsal.simulator.prediction.predict import predict
from rehearsal.simulator.prediction.resolve import find_utilization, resolve_plan
from tests.findings import select
from tests.simulator.interop.importing.edited_jobs import JOBS
from tests.simulator.interop.importing.helpers import has_warning, import_files, plan_values

GIB = 2**30
HPZ = {"parallelism.zero": 3, "parallelism.shard": 4}


def check_edited_job(job, plan, change, options, folder):
    result = job.edit(*options).import_(folder)
    promised, keys = Variant(change).apply(plan), [*change, "batch.global"]

    assert not has_warning(result, "not recognized")
    assert not check_library_support(result.plan)
    assert plan_values(result.plan, keys) == plan_values(promised, keys)
    utilization = find_utilization(resolve_plan(result.plan))
    assert utilization == pytest.approx(find_utilization(resolve_plan(promised)), rel=1e-3)


@pytest.mark.parametrize(
    "name",
    [
        *("axolotl", "llama-factory", "trl", "hf-trainer", "ms-swift", "ms-swift-megatron"),
        *("torchtune", "verl", "nemo-rl-megatron", "openrlhf-flat", "slime"),
    ],
)
def test_following_each_remedy_gives_its_plan_and_peak(name, tmp_path):
    job = JOBS[name]
    plan = job.import_(tmp_path).plan

    remedies = find_remedies(predict(plan))

    assert remedies
    for remedy in remedies:
        check_edited_job(job, plan, remedy.change, remedy.options, tmp_path)


@pytest.mark.parametrize(
    ("name", "change"),
    [
        *((f"{tool}-deepspeed", HPZ) for tool in ("axolotl", "llama-factory", "ms-swift")),
        ("trl-fsdp", {"parallelism.tensor": 2}),
        ("trl-grpo", {"rollout.sleep": True}),
        ("verl-megatron", {"parallelism.tensor": 2, "parallelism.sequence": False}),
        ("openrlhf-flat", {**HPZ, "parallelism.recompute": "full"}),
        ("nemo-rl", {"parallelism.shard": 4}),
        ("verl-sft", {"parallelism.shard": 4}),
        ("llama-factory-fsdp1", {"parallelism.shard": 4, "parallelism.recompute": "none"}),
        ("axolotl-fsdp", {"parallelism.shard": 4, "parallelism.context": 2}),
        ("torchtune", {"parallelism.shard": 2, "parallelism.tensor": 2}),
        ("ms-swift-megatron", {"parallelism.pipeline": 2, "parallelism.stages": (20, 16)}),
        *((name, {"rollout.gpus": 4}) for name in ("slime", "nemo-rl", "openrlhf-grpo")),
    ],
)
def test_following_a_change_of_layout_gives_it(name, change, tmp_path):
    plan = JOBS[name].import_(tmp_path).plan

    options = list_option_changes(resolve_plan(plan), resolve_plan(plan.replace(change)), change)

    check_edited_job(JOBS[name], plan, change, options, tmp_path)


def list_options(plan):
    return [option for remedy in find_remedies(predict(plan)) for option in remedy.options]


def test_llama_factory_is_advised_in_its_keys(tmp_path):
    config = (
        "model_name_or_path: Qwen/Qwen3-14B\nstage: sft\nfinetuning_type: full\n"
        "cutoff_len: 4096\nper_device_train_batch_size: 2\nbf16: true"
    )

    options = list_options(import_files(tmp_path, {"job.yaml": config}).plan)

    assert {"finetuning_type: lora", "lora_rank: 16"} <= set(options)
    assert not [option for option in options if option.startswith("--")]


def test_openrlhf_with_flat_names_is_advised_in_them(tmp_path):
    options = list_options(JOBS["openrlhf-flat"].import_(tmp_path).plan)

    assert "--gradient_checkpointing" in options
    assert not [option for option in options if "." in option]


@pytest.mark.parametrize("name", ["verl-sft", "ms-swift-megatron"])
def test_tool_without_qlora_is_not_told_to_quantize(name, tmp_path):
    plan = JOBS[name].import_(tmp_path).plan

    ladders = MemorySavers(plan, resolve_plan(plan), plan.training.library).list_training_changes()

    assert [{"model.lora_rank": 16}] in ladders


@pytest.mark.parametrize(
    ("name", "expected"),
    [
        ("axolotl", [True, None, False]),
        ("llama-factory-fsdp1", [None, None, False]),
        ("ms-swift", [None, 0.05, None]),
        ("ms-swift-deepspeed", [None, 0.05, False]),
        ("trl", [None, 0.05, None]),
    ],
)
def test_lora_and_checkpointing_get_the_defaults_of_the_tool(name, expected, tmp_path):
    change = {"model.lora_rank": 8, "parallelism.recompute": "full"}
    keys = ("model.fused_lora", "model.lora_dropout", "parallelism.recompute_stops")

    plan = JOBS[name].import_(tmp_path).plan.replace(change)

    assert list(plan_values(plan, keys).values()) == expected


def import_zero_job(folder, command, *overrides, **zero):
    config = json.dumps({"bf16": {"enabled": True}, "zero_optimization": zero})
    command += " --deepspeed ds/zero.json --bf16 --per_device_train_batch_size 1"
    cluster = ("cluster.nodes=4", "cluster.gpus_per_node=8")
    return import_files(
        folder, {"job.sh": command, "ds/zero.json": config}, *cluster, *overrides
    ).plan


MOE_SCRIPT = (
    "torchrun sft.py --model_name_or_path Qwen/Qwen3-30B-A3B --model_max_length 8192"
    " --gradient_accumulation_steps 4 --gradient_checkpointing true"
)


def test_zero_3_alone_precedes_risky_and_training_changes(tmp_path):
    remedies = find_remedies(predict(import_zero_job(tmp_path, MOE_SCRIPT, stage=2)))

    index = [remedy.change for remedy in remedies].index({"parallelism.zero": 3})

    assert remedies[index].memory_peak_bytes == pytest.approx(41.9 * GIB, rel=0.02)
    assert all(r.fits == "yes" and not r.changes_training for r in remedies[:index])
    assert not [option for r in remedies for option in r.options if "use_peft" in option]


def test_hpz_adds_a_copy_of_the_weights_to_each_node(tmp_path):
    plain, hpz = (
        import_zero_job(tmp_path, MOE_SCRIPT, stage=3, zero_hpz_partition_size=size)
        for size in (1, 8)
    )

    before, after = (simulate(plan, engine="analytical").memory_peak_bytes for plan in (plain, hpz))

    assert after - before == pytest.approx(2 * hpz.build_model().parameters / 8, rel=0.1)
    assert json.loads(export_plan(hpz))["zero_optimization"]["zero_hpz_partition_size"] == 8


def test_search_on_a_slow_network_offers_hpz_and_no_pipeline(tmp_path):
    command = (
        "llamafactory-cli train --stage sft --finetuning_type lora --cutoff_len 2048"
        " --model_name_or_path Qwen/Qwen2.5-72B-Instruct --gradient_accumulation_steps 8"
        " --enable_liger_kernel true"
    )
    hardware = ("cluster.gpu=a100-sxm4-40gb", "cluster.network.link=ethernet-25")

    result = search(import_zero_job(tmp_path, command, *hardware, stage=3), fresh=True)

    option = "zero_optimization.zero_hpz_partition_size: 8 (DeepSpeed config)"
    # The second copy of the weights leaves less than a safe margin.
    assert result.answer.startswith("best: the fastest that fits safely is")
    assert option in select(result, "memory")[0].details[0]
    assert result.risky[0].measures.step_time_s == pytest.approx(42.9, rel=0.02)
    assert {point.plan.parallelism.pipeline for point in result.ranked} == {1}


def test_following_a_search_gives_its_winner(tmp_path):
    job = JOBS["torchtune"].edit("optimizer_in_bwd=true", "batch_size=16")

    result = search(job.import_(tmp_path).plan, fresh=True)

    edited = job.edit(*result.to_json()["options"]).import_(tmp_path).plan
    assert "optimizer_in_bwd=false" in result.answer
    assert get_layout(edited) == get_layout(result.best)


@pytest.mark.parametrize("name", ["llama-factory", "llama-factory-deepspeed"])
def test_export_keeps_the_reentrant_checkpointing_of_a_tool(name, tmp_path):
    text = export_plan(JOBS[name].import_(tmp_path).plan)

    assert '"use_reentrant": true' in text.replace("\\", "")


def test_non_reentrant_checkpointing_does_not_rule_out_zero_3(tmp_path):
    plan = import_zero_job(tmp_path, MOE_SCRIPT, "parallelism.recompute_stops=true", stage=2)

    assert Variant({"parallelism.zero": 3}).apply(plan).parallelism.gather == "weight"
