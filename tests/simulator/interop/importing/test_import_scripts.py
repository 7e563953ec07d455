"""Importing the launch scripts that people post: scopes, spellings, Slurm and other tools."""

import pytest

from rehearsal import PlanError, simulate
from tests.simulator.interop.importing.helpers import (
    GPT_ARGS,
    has_warning,
    import_files,
    plan_values,
)

MODEL = "--model_name_or_path Qwen/Qwen2.5-7B --bf16 --max_length 2048 --packing"
PROGRAM = f"tune.py {MODEL} --per_device_train_batch_size 2"
AXOLOTL = "base_model: meta-llama/Llama-2-7b-hf\nadapter: lora\nlora_r: $RANK\nsequence_len: 4096"
SWIFT = "sft --model Qwen/Qwen3-30B-A3B --train_type lora --max_length 2048 --packing true"
OPENRLHF = {
    "model.name": "meta-llama/Meta-Llama-3-8B",
    "model.sequence_length": 2048,
    "batch.micro": 2,
    "batch.global": 64,
    "parallelism.zero": 2,
    "parallelism.recompute": "full",
    "training.offload": True,
    "training.precision": "bf16",
    "cluster.gpus_per_node": 4,
}
SCRIPTS = {
    "scopes": (
        (
            'GPUS=8\nf() { local GPUS=2; }\nf\nN=1\n((N *= 4))\nMORE="--gradient_checkpointing"\n'
            f"unset MORE\ntorchrun --nproc_per_node $GPUS {PROGRAM}"
            " --gradient_accumulation_steps $N $MORE"
        ),
        {"cluster.gpus_per_node": 8, "batch.global": 64, "parallelism.recompute": "none"},
    ),
    "variable of one command": (
        (
            "export CUDA_VISIBLE_DEVICES=0,1,2,3\nCUDA_VISIBLE_DEVICES=0 python prepare.py\n"
            f"deepspeed {PROGRAM}\nexport CUDA_VISIBLE_DEVICES=0"
        ),
        {"cluster.gpus_per_node": 4},
    ),
    "number before a redirection": (
        f"python {PROGRAM} --gradient_accumulation_steps 4 > train.log 2>&1",
        {"batch.global": 8},
    ),
    "written config": (
        (
            f"RANK=64\nFILE=workers/$(date +%s).yml\ncat > $FILE <<END\n{AXOLOTL}\nEND\n"
            "echo 'gradient_accumulation_steps: 8' >> $FILE\n"
            "CUDA_VISIBLE_DEVICES=0 accelerate launch -m axolotl.cli.train $FILE"
        ),
        {"model.lora_rank": 64, "model.sequence_length": 4096, "batch.global": 8},
    ),
    "config written by a group": (
        (
            '{\necho "model_name_or_path: gpt2"\nif true; then echo "micro_batch_size: 3"; fi\n'
            "} > a.yaml\npython fit.py a.yaml"
        ),
        {"model.name": "gpt2", "batch.micro": 3},
    ),
    "written DeepSpeed config": (
        (
            'STAGE=3\ncat <<END | tee ./ds.json\n{"zero_optimization": {"stage": $STAGE}}\nEND\n'
            f"deepspeed --num_gpus 2 {PROGRAM} --deepspeed ds.json"
        ),
        {"parallelism.zero": 3},
    ),
    "own option names": (
        (
            f"accelerate launch --num_processes 4 tune.py {MODEL} --train_batch_size 1"
            " --accumulation_steps 4 --use_gradient_checkpointing"
        ),
        {"batch.micro": 1, "batch.global": 16, "parallelism.recompute": "full"},
    ),
    "no Trainer option": (
        (
            "python fit.py --pretrained_model gpt2 --batch_size 32 --micro_batch 4"
            " --lr 1e-4 --seqlen 512\n"
            "python evaluate.py --model_name_or_path out --batch_size 1 --a --b --c --d --e"
        ),
        {"model.name": "gpt2", "batch.micro": 4, "batch.global": 32, "model.sequence_length": 512},
    ),
    "own config with sections": (
        (
            "cat > a.yaml <<END\nmodel: {name: gpt2}\nlora: {enabled: true, r: 4}\n"
            "training: {batch_size: 1, grad_accum: 2, lr: 0.1}\nEND\n"
            "python -m src.fit --config a.yaml"
        ),
        {"model.name": "gpt2", "model.lora_rank": 4, "batch.micro": 1, "batch.global": 2},
    ),
    "own options as key=value": (
        "python fit.py model=gpt2 lr=0.1 micro_batch=3 gradient_accumulation_steps=1",
        {"model.name": "gpt2", "batch.global": 3},
    ),
    "DeepSpeed file": (
        f"deepspeed --num_gpus 4 {PROGRAM} --ds_file conf/zero2.json",
        {"training.library": "deepspeed", "parallelism.zero": 2},
    ),
    "one borrowed flag": (
        f"torchrun --nproc_per_node 2 {PROGRAM} --finetuning_type lora --lora_r 64",
        {"parallelism.recompute": "none", "model.lora_rank": 64},
    ),
    "ms-swift with device_map": (
        f"CUDA_VISIBLE_DEVICES=0,1,2,3 swift {SWIFT} --gradient_accumulation_steps 16",
        {"batch.global": 16, "parallelism.pipeline": 4, "cluster.gpus_per_node": 4},
    ),
    "ms-swift with DDP": (
        f"NPROC_PER_NODE=4 CUDA_VISIBLE_DEVICES=0,1,2,3 swift {SWIFT}",
        {"batch.global": 16, "parallelism.pipeline": 1, "cluster.gpus_per_node": 4},
    ),
    "megatron sft": (
        (
            f"NPROC_PER_NODE=4 megatron {SWIFT} --lora_rank 16 --global_batch_size 32"
            " --expert_model_parallel_size 4 --sequence_parallel false --overlap_grad_reduce false"
        ),
        {
            "training.library": "megatron-lm",
            "training.precision": "bf16",
            "parallelism.expert": 4,
            "parallelism.zero": 1,
            "synchronization.overlap": False,
            "model.lora_rank": 16,
            "batch.global": 32,
        },
    ),
    "OpenRLHF": (
        (
            "deepspeed --num_gpus 4 --module openrlhf.cli.train_sft"
            " --pretrain meta-llama/Meta-Llama-3-8B"
            " --bf16 --adam_offload --micro_train_batch_size 2"
            " --train_batch_size 64 --gradient_checkpointing"
        ),
        OPENRLHF,
    ),
    "OpenRLHF with prefixes": (
        (
            "read -r -d '' command <<END\nopenrlhf.cli.train_sft --train.batch_size 64 \\\n"
            " --model.model_name_or_path meta-llama/Meta-Llama-3-8B --train.micro_batch_size 2 \\\n"
            " --ds.adam_offload --model.gradient_checkpointing_enable\nEND\n"
            "deepspeed --num_gpus 4 --module $command"
        ),
        OPENRLHF,
    ),
    "fork of OpenRLHF": (
        (
            "deepspeed --num_gpus $[2 * 2] --module ours.train_sft"
            " --pretrain meta-llama/Meta-Llama-3-8B"
            " --bf16 --adam_offload --micro_train_batch_size 2 --train_batch_size 64"
            " --gradient_checkpointing"
        ),
        OPENRLHF,
    ),
    "checkpoint and family": (
        (
            "python fit.py --model gpt --pretrain openai-community/gpt2 --lr 0.1 --peft_method lora"
            " --use_peft false"
        ),
        {"model.name": "openai-community/gpt2", "model.lora_rank": None},
    ),
    "verl": (
        (
            "torchrun --standalone --nproc_per_node=8 -m verl.trainer.fsdp_sft_trainer"
            " model.partial_pretrain=Qwen/Qwen3-8B +data.max_length=4096 model.lora_rank=32"
            " data.micro_batch_size_per_gpu=2"
        ),
        {
            "training.library": "hf-fsdp",
            "parallelism.recompute": "full",
            "model.sequence_length": 4096,
            "model.lora_rank": 32,
            "batch.micro": 2,
            "batch.global": 256,
        },
    ),
}


def import_script(folder, text, *overrides):
    return import_files(folder, {"job.sh": text}, *overrides)


@pytest.mark.parametrize(("script", "expected"), SCRIPTS.values(), ids=SCRIPTS)
def test_script_gives_the_job_that_it_starts(tmp_path, script, expected):
    result = import_script(tmp_path, script)
    assert plan_values(result.plan, expected) == expected
    assert not has_warning(result, "not recognized")


@pytest.mark.parametrize(
    ("script", "text"),
    [
        (SCRIPTS["own option names"][0], "train_batch_size is read as the batch size per GPU"),
        (f"CUDA_VISIBLE_DEVICES=0,1\ndeepspeed {PROGRAM}", "does not export it"),
        (f"sed -i s/2/3/ ds.json\ndeepspeed {PROGRAM} --deepspeed ds.json", "edits this file"),
        (f"if grep -q a b; then N=2; fi\npython {PROGRAM}", "grep -q a b: not known"),
        (f"python {PROGRAM} --peft_config_file peft.txt", "this file is not read"),
        (
            f"#SBATCH --gres=gpu:z9000:2\npython {PROGRAM}",
            "z9000: this GPU is not in the catalogue",
        ),
    ],
)
def test_doubtful_reading_is_a_warning(tmp_path, script, text):
    assert has_warning(import_script(tmp_path, script), text)


def test_program_with_a_built_in_model_needs_only_its_name(tmp_path):
    script = "python fit.py --max_input_length 512 --batch_size 2 --lr 0.1"
    assert "names no model" in import_script(tmp_path, script).faults[0].problem
    plan = import_script(tmp_path, script, "model.name=gpt2").plan
    assert (plan.model.sequence_length, plan.batch.micro) == (512, 2)


def test_plan_names_the_option_that_it_took_for_another(tmp_path):
    result = import_script(tmp_path, SCRIPTS["own option names"][0])
    assert "from the program's accumulation_steps" in result.text


@pytest.mark.parametrize(
    ("options", "device", "is_guess"),
    [
        ("--gres=gpu:a6000:4", "rtx-a6000", False),
        ("--gpus-per-node=l40s:4", "l40s", False),
        ("--gres=gpu:nvidia_geforce_rtx_4090:4", "rtx-4090", False),
        ("--gres=gpu:3090:4", "rtx-3090", False),
        ("--gpus=A100-PCIE-40GB:4", "a100-pcie-40gb", False),
        ("--gres=gpu:a100_40gb:4", "a100-sxm4-40gb", True),
        ("--gres=gpu:a100:4", "a100-sxm4-80gb", True),
        ("--gres=gpu:4 --constraint=ib&a40", "a40", False),
        ("--gres=gpu:h20:4", "h20-sxm-96gb", True),
        ("--gres=gpu:nvidia_h20:4", "h20-sxm-96gb", False),
        ("--gres=gpu:nvidia_h20-3e:4", "h20-sxm-141gb", False),
        ("--gres=gpu:h20_141g:4", "h20-sxm-141gb", False),
        ("--gres=gpu:gh200:4", "gh200-96gb", True),
        ("--gres=gpu:nvidia_gh200_120gb:4", "gh200-96gb", False),
        ("--gres=gpu:nvidia_gh200_144g_hbm3e:4", "gh200-144gb", False),
    ],
)
def test_slurm_gpu_type_is_found_in_the_catalogue(tmp_path, options, device, is_guess):
    result = import_script(tmp_path, f"#SBATCH {options}\nsrun deepspeed {PROGRAM}")
    assert (result.plan.cluster.device, result.plan.cluster.gpus_per_node) == (device, 4)
    assert has_warning(result, "cluster.device =") == is_guess


@pytest.mark.parametrize(
    ("comment", "device"),
    [
        ("8 * H20", "h20-sxm-96gb"),
        ("8 * H20 (141GB)", "h20-sxm-141gb"),
        ("GH200 144GB", "gh200-144gb"),
        ("A100-40G", "a100-sxm4-40gb"),
        ("A100 65GB per GPU", "a100-sxm4-80gb"),
    ],
)
def test_a_mentioned_gpu_has_the_memory_that_follows_its_name(tmp_path, comment, device):
    result = import_script(tmp_path, f"# {comment}\ndeepspeed {PROGRAM}")
    assert result.plan.cluster.device == device


@pytest.mark.parametrize("name", ["bert-base-uncased", "google-bert/bert-base-uncased"])
def test_hub_id_needs_no_owner(tmp_path, name):
    script = f"python classify.py --model_name_or_path {name} --max_seq_length 128 --fp16"
    plan = import_script(tmp_path, script).plan
    expected = simulate(plan.replace({"model.name": "bert-base"}))
    assert simulate(plan).step_time_s == expected.step_time_s


@pytest.mark.parametrize("option", ["", "--use-flash-attn"])
def test_volta_has_no_flash_attention(tmp_path, option):
    script = f"torchrun {GPT_ARGS.replace('bf16', 'fp16')} {option}"
    result = import_script(tmp_path, script, "cluster.gpu=v100-sxm2-32gb")
    assert result.plan.model.attention == "materialized"
    assert has_warning(result, "needs Ampere") == bool(option)
    assert import_script(tmp_path, script, "cluster.gpu=a100").plan.model.attention == "flash"


def test_turing_drops_the_flash_attention_kernel(tmp_path):
    script = f"python {PROGRAM.replace('bf16', 'fp16')} --attn_implementation flash_attention_2"
    result = import_script(tmp_path, script, "cluster.gpu=t4")
    assert result.plan.training.attention_kernel != "flash-2"
    assert has_warning(result, "needs Ampere")


@pytest.mark.parametrize(
    ("script", "name"),
    [
        (f"\ntorchrun --nnodes 0 {PROGRAM}", "nnodes"),
        (f"\ntorchrun --nproc-per-node=-2 {GPT_ARGS}", "nproc_per_node"),
        (f"N=$((4 / 8))\npython {PROGRAM} --gradient_accumulation_steps $N", "accumulation_steps"),
        (f"#!/bin/sh\n#SBATCH --nodes=0\nsrun python {PROGRAM}", "nodes"),
        (f"\ntorchrun {GPT_ARGS} --micro-batch-size 0", "micro_batch_size"),
        (f"\nNPROC_PER_NODE=0 swift {SWIFT}", "nproc_per_node"),
    ],
)
def test_impossible_count_is_an_error_with_its_line(tmp_path, script, name):
    with pytest.raises(PlanError, match="must be at least 1") as error:
        import_script(tmp_path, script)
    (issue,) = error.value.faults
    assert (issue.key.endswith(name), issue.line) == (True, 2)


def test_user_may_replace_an_impossible_count(tmp_path):
    result = import_script(tmp_path, f"torchrun --nnodes 0 {PROGRAM}", "cluster.nodes=2")
    assert result.plan.cluster.nodes == 2
