"""Imported plans are valid and list the settings that have no plan key."""

import json
import re
import tomllib

import pytest
from click.testing import CliRunner

from rehearsal import Plan, PlanError, import_plan
from rehearsal.simulator.cli.commands import cli
from rehearsal.simulator.interop.importing.megatron.model import _count_leading_dense_layers

BASH_ARRAY_SCRIPT = r"""#!/bin/bash
GPUS_PER_NODE=8
NNODES=${SLURM_NNODES:-"2"}
DISTRIBUTED=(--nproc_per_node $GPUS_PER_NODE --nnodes $NNODES --master_addr localhost)
MODEL=(
    --num-layers 32
    --hidden-size 4096
    --ffn-hidden-size 14336
    --num-attention-heads 32
    --group-query-attention
    --num-query-groups 8
    --seq-length 8192
    --max-position-embeddings 8192
    --swiglu
    --normalization RMSNorm
    --attention-dropout 0.0
    --hidden-dropout 0.0
    --untie-embeddings-and-output-weights
    --position-embedding-type rope
)
TRAINING=(
    --micro-batch-size 1
    --global-batch-size 128
    --rampup-batch-size 16 16 1000
    --train-iters 5000
    --lr 3e-4
    --bf16
    --use-distributed-optimizer
    --overlap-grad-reduce
    --overlap-param-gather
    --colour-of-the-logs blue
)
SPLIT=(--tensor-model-parallel-size 4 --pipeline-model-parallel-size 2
       --sequence-parallel --num-layers-per-virtual-pipeline-stage 4)
DATA=(--tokenizer-type Llama3Tokenizer --data-path $1)
torchrun ${DISTRIBUTED[@]} pretrain_gpt.py \
    ${MODEL[@]} ${TRAINING[@]} ${SPLIT[@]} ${DATA[@]}
"""
SLURM_STRING_SCRIPT = r"""#!/bin/bash
#SBATCH --nodes=6
#SBATCH --constraint=a100
#SBATCH --gres=gpu:8                 # number of gpus
GPT_ARGS=" \
    --num-layers 22 --hidden-size 2048 --num-attention-heads 16 \
    --seq-length 2048 --max-position-embeddings 2048 \
    --pp-partition-method 'type:transformer|embedding' \
    --micro-batch-size 2 --global-batch-size 512 --train-samples 220_000_000 \
    --bf16 --checkpoint-activations --pad-vocab-size-to 250880 \
    --position-embedding-type alibi "
export LAUNCHER="python -m torch.distributed.run \
    --nproc_per_node 8 --nnodes $SLURM_NNODES"
export CMD=" \
    `pwd`/pretrain_gpt.py --tensor-model-parallel-size 1 \
    --pipeline-model-parallel-size 12 $GPT_ARGS --deepspeed --zero-stage 0 "
srun --jobid $SLURM_JOBID bash -c '$LAUNCHER --node_rank $SLURM_PROCID $CMD' | tee log
"""
TORCHTITAN_CONFIG = """# NOTE: this toml config is a preset for 64 A100 GPUs.
[job]
description = "Llama 3 8B training"
[model]
name = "llama3"
flavor = "8B"
[training]
batch_size = 1
seq_len = 8192
steps = 1000
data_parallel_degree = -1
tensor_parallel_degree = 1
compile = true
dataset = "c4"
[checkpoint]
interval = 500
[activation_checkpoint]
mode = "selective"
selective_ac_option = "2"
"""


def import_as_toml(tmp_path, name, text, *overrides):
    """Import a file, check that the plan is valid, and return it as a dict and as TOML text."""
    file = tmp_path / name
    file.write_text(text)
    result = import_plan(file, overrides)
    assert result.plan
    return tomllib.loads(result.text), result.text


def test_megatron_options_in_bash_arrays_import_as_model_batch_and_parallelism(tmp_path):
    plan, text = import_as_toml(tmp_path, "train_h100.sh", BASH_ARRAY_SCRIPT)
    assert plan["model"] == {
        "family": "llama",
        "layers": 32,
        "hidden": 4096,
        "heads": 32,
        "kv_heads": 8,
        "feed_forward": 14336,
        "sequence_length": 8192,
        "vocabulary": 128512,
    }
    assert plan["batch"] == {"micro": 1, "global": 128}
    assert plan["parallelism"] == {
        "tensor": 4,
        "pipeline": 2,
        "schedule": "interleaved",
        "virtual_stages": 4,
        "zero": 1,
        "overlap_gather": True,
        "sequence": True,
    }
    assert plan["training"]["library"] == "megatron-lm"
    assert plan["synchronization"] == {"overlap": True}
    assert plan["cluster"]["device"] == "h100-sxm5-80gb"
    assert (plan["cluster"]["nodes"], plan["cluster"]["gpus_per_node"]) == (2, 8)
    assert plan["run"] == {"steps": 5000}
    ignored_options = {line.split()[1] for line in text.splitlines() if line.startswith("#   --")}
    assert ignored_options == {
        *("--master-addr", "--max-position-embeddings", "--rampup-batch-size"),
        "--position-embedding-type",
        *("--lr", "--colour-of-the-logs", "--data-path"),
    }
    assert re.search(r"# Not recognized; .*:\n#   --colour", text)


@pytest.mark.parametrize(
    ("old_text", "new_text"),
    [
        ("NNODES=", "export NCCL_P2P_DISABLE=1 NCCL_NVLS_ENABLE=0\nNNODES="),
        ("torchrun ", "mpirun -x NCCL_P2P_DISABLE=1 -x NCCL_NVLS_ENABLE=0 torchrun "),
    ],
)
def test_iter_job_variables_disable_p2p_and_nvls(tmp_path, old_text, new_text):
    plan, text = import_as_toml(tmp_path, "run.sh", BASH_ARRAY_SCRIPT.replace(old_text, new_text))
    assert plan["cluster"]["peer_to_peer"] is False
    assert plan["cluster"]["nvls"] is False
    assert "peer_to_peer = false  # NCCL_P2P_DISABLE=1" in text


def test_slurm_script_options_in_string_variables_import_as_parallelism_and_cluster(tmp_path):
    plan, text = import_as_toml(tmp_path, "bloom.slurm", SLURM_STRING_SCRIPT)
    assert plan["model"]["family"] == "gpt"
    assert plan["parallelism"] == {
        "pipeline": 12,
        "stages": [1, *[2] * 10, 1],
        "zero": 1,
        "recompute": "full",
    }
    assert "library" not in plan["training"]  # the library's defaults are for current versions
    assert plan["cluster"]["device"] == "a100-sxm4-80gb"
    assert plan["cluster"]["nodes"] == 6
    assert plan["run"] == {"samples": 220_000_000}
    assert "even at ZeRO stage 0" in text


def test_option_with_an_unset_shell_variable_is_skipped_and_listed_in_a_comment(tmp_path):
    text = BASH_ARRAY_SCRIPT.replace(
        "--tensor-model-parallel-size 4", "--tensor-model-parallel-size $T"
    )
    plan, text = import_as_toml(tmp_path, "run.sh", text)
    assert "tensor" not in plan["parallelism"]
    assert re.search(r"# The value is only known .*:\n#   --tensor-model-parallel-size \$T\n", text)


def test_import_uses_variables_from_a_sourced_script_in_the_same_folder(tmp_path):
    (tmp_path / "sizes.sh").write_text("export LAYERS=16\n")
    text = 'source $(dirname "$0")/sizes.sh\n' + BASH_ARRAY_SCRIPT.replace(
        "layers 32", "layers $LAYERS"
    )
    plan, _ = import_as_toml(tmp_path, "run.sh", text)
    assert plan["model"]["layers"] == 16


@pytest.mark.parametrize(
    ("valid_option", "invalid_option"),
    [
        ("--num-layers 32", "--num-layers 99999999999999999999"),
        ("--hidden-dropout 0.0", "--hidden-dropout 0.x"),
        ("--hidden-size 4096", "--hidden-size 1e400"),
    ],
)
def test_invalid_megatron_option_value_gives_an_error_or_a_comment(
    tmp_path, valid_option, invalid_option
):
    file = tmp_path / "run.sh"
    file.write_text(BASH_ARRAY_SCRIPT.replace(valid_option, invalid_option))
    result = import_plan(file)
    assert result.faults or f"#   {invalid_option}\n" in result.text


def test_control_characters_are_replaced_in_comments(tmp_path):
    """TOML forbids control characters, even in comments."""
    text = BASH_ARRAY_SCRIPT.replace("blue", "'a\x1b[31m\x7f\n[model]\nlayers = 1'")
    plan, text = import_as_toml(tmp_path, "a\nb.sh", text)
    assert plan["model"]["layers"] == 32
    assert "--colour-of-the-logs a?[31m? [model] layers = 1\n" in text


@pytest.mark.parametrize(
    ("pattern", "num_dense_layers"),
    [("1", 0), ("2", None), ("([0]*3+[1]*58)", 3), ("[0]+[1]*26", 1), ("[1,0]*4", None)],
)
def test_moe_layer_freq_gives_the_number_of_leading_dense_layers(pattern, num_dense_layers):
    assert _count_leading_dense_layers(pattern) == num_dense_layers


def test_megatron_moe_options_set_experts_top_k_ep_size_and_dense_layers(tmp_path):
    moe_options = "--num-experts 8 --moe-router-topk 2 --moe-layer-freq 2"
    moe_options += " --expert-model-parallel-size 4"
    text = BASH_ARRAY_SCRIPT.replace("--swiglu", f"--swiglu {moe_options}").replace(
        "size 4 ", "size 1 "
    )
    plan, text = import_as_toml(tmp_path, "run.sh", text)
    assert (plan["model"]["experts"], plan["model"]["top_k"]) == (8, 2)
    assert plan["parallelism"]["expert"] == 4
    assert plan["model"]["dense_layers"] == 16
    assert re.search(r"# The dense layers are .*:\n#   --moe-layer-freq 2\n", text)


@pytest.mark.parametrize("stage", [0, 1, 2, 3])
def test_deepspeed_import_keeps_zero_stage_batch_sizes_and_offload(tmp_path, stage):
    zero_config = {"stage": stage, "offload_optimizer": {"device": "cpu"}, "round_robin": True}
    content = {
        "train_batch_size": 64,
        "train_micro_batch_size_per_gpu": 2,
        "gradient_accumulation_steps": 2,
        "zero_optimization": zero_config,
        "bf16": {"enabled": True},
        "optimizer": {"type": "AdamW", "params": {"lr": 1}},
    }
    plan, text = import_as_toml(tmp_path, "ds_config.json", json.dumps(content))
    assert plan["batch"] == {"micro": 2, "global": 64}
    assert plan["parallelism"]["zero"] == stage
    assert plan["training"] == {
        "library": "deepspeed",
        "precision": "bf16",
        "optimizer": "adam",
        "offload": True,
    }
    assert plan["cluster"]["nodes"] * plan["cluster"]["gpus_per_node"] == 16
    for line in ("optimizer.params", "zero_optimization.round_robin"):
        assert f"#   {line}" in text
    assert "--set model.name=" in text


def test_deepspeed_json_template_with_placeholders_is_imported(tmp_path):
    text = '{"train_batch_size": GBSIZE, // of all\n "fp16": {"enabled": true,},}'
    plan, text = import_as_toml(tmp_path, "ds.json", text, "model.name=gpt2", "cluster.nodes=2")
    assert plan["model"]["name"] == "gpt2"
    assert plan["cluster"]["nodes"] == 2
    assert "#   train_batch_size = GBSIZE" in text


def test_torchtitan_import_sets_model_batch_checkpointing_and_cluster(tmp_path):
    plan, text = import_as_toml(tmp_path, "llama3_8b.toml", TORCHTITAN_CONFIG)
    assert plan["title"] == "Llama 3 8B training"
    assert plan["model"] == {"name": "llama3-8b", "sequence_length": 8192}
    assert plan["batch"] == {"micro": 1, "global": 64}
    assert plan["training"]["library"] == "torchtitan-compiled"
    assert plan["parallelism"]["layers"] == [
        {"match": "block", "blocks": "::2", "recompute": "full"}
    ]
    assert (plan["cluster"]["nodes"], plan["cluster"]["device"]) == (8, "a100-sxm4-80gb")
    assert "#   checkpoint.interval = 500" in text


def test_guessed_node_count_doubles_until_the_job_fits_in_gpu_memory(tmp_path):
    text = TORCHTITAN_CONFIG.partition("\n")[2].replace("8B", "70B")
    text = text.replace('"selective"', '"full"')
    plan, text = import_as_toml(tmp_path, "llama3_70b.toml", text)
    assert plan["cluster"]["nodes"] > 1
    assert plan["batch"]["global"] == 8 * plan["cluster"]["nodes"]
    assert "doubled until the job fits" in text


@pytest.mark.parametrize(
    ("name", "text", "problem"),
    [
        ("config.py", "from torchtitan import x\n", "never executes"),
        ("config.json", '{"model_type": "llama"}', "plan's [model] table"),
        ("other.json", '{"a": 1}', "no DeepSpeed key"),
        ("broken.json", '{"a": ', "is not valid JSON"),
        ("plan.toml", "[model]\n[batch]\n[cluster]\n", "is already a Rehearsal plan"),
        ("other.toml", "[tool]\na = 1\n", "not a torchtitan config"),
        ("run.sh", "python train.py --epochs 3\n", "such as --num-layers"),
        ("run.sh", "A=x\n" + "A=$A$A\n" * 40, "characters"),
    ],
)
def test_unsupported_files_are_rejected_with_a_reason(tmp_path, name, text, problem):
    file = tmp_path / name
    file.write_text(text)
    with pytest.raises(PlanError, match=re.escape(problem)):
        import_plan(file)


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("run.sh", BASH_ARRAY_SCRIPT),
        ("run", "torchrun a.py --a 1\n"),
        ("d.json", "{}"),
        ("t.toml", TORCHTITAN_CONFIG),
    ],
)
def test_loading_a_launch_script_or_library_config_as_a_plan_suggests_import(tmp_path, name, text):
    file = tmp_path / name
    file.write_text(text)
    with pytest.raises(PlanError, match="`simulate import`"):
        Plan.load(file)


def test_import_command_prints_a_toml_plan_with_the_override_applied(tmp_path):
    file = tmp_path / "run.sh"
    file.write_text(BASH_ARRAY_SCRIPT)
    result = CliRunner().invoke(cli, ["import", str(file), "--set", "cluster.nodes=4"])
    assert result.exit_code == 0
    assert tomllib.loads(result.stdout)["cluster"]["nodes"] == 4
