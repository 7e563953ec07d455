"""Libraries that give each CP rank one contiguous chunk are predicted so."""

import pytest

from rehearsal import Plan, export_plan, simulate
from rehearsal.models.attention_layers.context_parallel import full_score_block, ring_score_blocks
from rehearsal.simulator.planning.libraries.plan_defaults import check_library_support
from tests.simulator.interop.importing.helpers import import_files

KEY = "parallelism.context_balanced"
AXOLOTL_JOB = """
base_model: meta-llama/Llama-3.1-8B
sequence_len: 262144
context_parallel_size: 8
micro_batch_size: 1
gradient_accumulation_steps: 1
gradient_checkpointing: true
attn_implementation: flash_attention_2
bf16: true
plugins:
  - axolotl.integrations.cut_cross_entropy.CutCrossEntropyPlugin
fsdp_version: 2
fsdp_config:
  auto_wrap_policy: TRANSFORMER_BASED_WRAP
  reshard_after_forward: true
"""
OPENRLHF_JOB = """
deepspeed --module openrlhf.cli.train_sft --pretrain meta-llama/Llama-3.1-8B --max_len 65536 \\
  --train_batch_size 8 --micro_train_batch_size 1 --zero_stage 3 --bf16 --packing_samples \\
  --gradient_checkpointing --ring_attn_size 8
"""
CLUSTER = {"device": "h100-sxm5-80gb", "nodes": 1, "gpus_per_node": 8}
CONTIGUOUS = [
    {"library": "nanotron"},
    {"library": "torchtitan-0.4"},
    {"library": "hf-ddp", "tool": "axolotl"},
    {"library": "hf-fsdp", "tool": "axolotl"},
    {"library": "deepspeed", "tool": "axolotl"},
    {"library": "deepspeed", "tool": "openrlhf"},
    {"library": "hf-fsdp", "tool": "slime"},
]


def make_plan(training, **layout):
    return Plan.from_mapping(
        {
            "model": {"name": "llama3-8b", "layers": 2, "sequence_length": 131072},
            "batch": {"global": 1, "micro": 1},
            "parallelism": {"context": 8, **layout},
            "training": training,
            "cluster": CLUSTER,
        }
    )


def find_assumption(plan):
    return next((each for each in simulate(plan).assumptions if each.key == KEY), None)


def import_job(folder, name, text):
    return import_files(folder, {name: text}, *(f"{k}={v}" for k, v in CLUSTER.items())).plan


def test_imported_axolotl_job_waits_for_its_last_rank(tmp_path):
    plan = import_job(tmp_path, "job.yaml", AXOLOTL_JOB)

    assert simulate(plan).step_time_s == pytest.approx(70, rel=0.05)
    assert check_library_support(plan) == []


def test_imported_openrlhf_job_is_contiguous(tmp_path):
    plan = import_job(tmp_path, "job.sh", OPENRLHF_JOB)

    assert (plan.parallelism.context, plan.parallelism.context_balanced) == (8, False)


@pytest.mark.parametrize("training", CONTIGUOUS, ids=str)
def test_record_gives_the_default(training):
    plan = make_plan(training)

    assert not plan.parallelism.context_balanced
    assert check_library_support(plan) == []
    assert check_library_support(plan.replace({KEY: False})) == []
    has_balancer = training["library"] == "torchtitan-0.4"
    assert bool(check_library_support(plan.replace({KEY: True}))) != has_balancer


@pytest.mark.parametrize("library", ["megatron-lm", "hf-fsdp", "torchtitan", "maxtext"])
def test_other_libraries_balance(library):
    assert make_plan({"library": library}).parallelism.context_balanced


def test_ulysses_has_no_chunks_to_balance():
    plan = make_plan({"library": "deepspeed"}, context_method="ulysses", context_balanced=False)

    assert check_library_support(plan) == []
    assert find_assumption(make_plan({}, context_method="ulysses")) is None


def test_exports_cut_as_predicted_or_say_that_they_do_not():
    recipe = make_plan({"library": "torchtitan-0.4"})
    axolotl = make_plan({"library": "hf-fsdp", "tool": "axolotl", "attention_kernel": "sdpa"})

    assert '"balance_context": False' in export_plan(recipe)
    assert '"balance_context": True' in export_plan(recipe.replace({KEY: True}))
    assert "Unlike axolotl, this job balances the load" in export_plan(axolotl)


@pytest.mark.parametrize("library", [None, "fsdp", "torchtitan"])
def test_balanced_split_is_an_assumption_with_its_effect(library):
    assumption = find_assumption(make_plan({"library": library} if library else {}))

    assert assumption.alternative == {KEY: False}
    assert 1.3 < assumption.time_ratio < 15 / 8


def test_settled_split_is_no_assumption():
    assert find_assumption(make_plan({"library": "megatron-lm"})) is None
    assert find_assumption(make_plan({}, context_balanced=True)) is None


@pytest.mark.parametrize("num_samples", [1, 2, 4, 8, 32])
def test_blocks_have_the_scores_of_the_busiest_rank(num_samples):
    length = 4096
    chunk = length // 8
    sample = length // num_samples
    keys = [position % sample + 0.5 for position in range(length)]
    busiest = max(sum(keys[start : start + chunk]) for start in range(0, length, chunk))
    options = {"is_causal": True, "is_balanced": False, "num_samples": num_samples}

    def count_scores(block):
        return block.num_queries * block.num_keys * block.unmasked_fraction / num_samples

    first, later = map(count_scores, ring_score_blocks(length, 8, **options))
    assert first + 7 * later == pytest.approx(busiest)
    assert count_scores(full_score_block(length, 8, **options)) == pytest.approx(busiest)


def test_packed_short_samples_need_no_balancing():
    packing = {"batch.padding": "packed", "batch.mean_length": 4096}
    plan = make_plan({"library": "hf-fsdp", "tool": "axolotl"}).replace(packing)

    balanced = simulate(plan.replace({KEY: True}))

    assert simulate(plan).step_time_s == pytest.approx(balanced.step_time_s)
