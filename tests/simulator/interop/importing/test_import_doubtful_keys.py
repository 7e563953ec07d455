"""A setting that the importer cannot read leaves the plan keys that it may concern visible."""

import json
import tomllib

import pytest

from rehearsal.models.huggingface.config_parser import build_from_config
from rehearsal.simulator.interop.importing.shell.interpreter import interpret_script
from tests.simulator.interop.importing.helpers import MEGATRON_COMMAND, import_files

COMMAND = (
    "torchrun --nproc_per_node 2 train.py --model_name_or_path gpt2 --max_seq_length 512"
    " --per_device_train_batch_size 4 --bf16 --gradient_checkpointing"
)


def flagged_keys(folder, script, *overrides):
    """Return the keys that the saved plan of a script stores as guessed or dropped."""
    result = import_files(folder, {"run.sh": script}, *overrides)
    assert not result.faults
    stored = tomllib.loads(result.text)["imported"]
    entries = [*stored.get("guesses", ()), *stored.get("dropped", ())]
    return {entry["key"] for entry in entries if "key" in entry}


@pytest.mark.parametrize(
    ("option", "keys"),
    [
        ("--stage2_bsz 16", {"batch.micro", "batch.global"}),
        ("--update_freq 4", {"batch.global"}),
        ("--gradient_accumulation_steps $1", {"batch.global"}),
        ("--max_text_len 128", {"model.sequence_length"}),
        ("--compute_dtype half", {"training.precision"}),
        ("--selective_activation_ckpt 2", {"parallelism.recompute"}),
        ("--experiment_name lora", set()),
        ("--test_batch_size 4 --gen_max_length 9 --temperature 2", set()),
    ],
)
def test_unread_option_flags_the_keys_that_it_resembles(tmp_path, option, keys):
    assert flagged_keys(tmp_path, f"{COMMAND} {option}") - flagged_keys(tmp_path, COMMAND) == keys


@pytest.mark.parametrize("option", ["--algorithm=DPO", "--training_stage orpo"])
def test_method_in_an_option_of_the_program_is_a_guessed_objective(tmp_path, option):
    script = f"{COMMAND} {option}"
    plan = tomllib.loads(import_files(tmp_path, {"run.sh": script}).text)
    assert plan["training"]["objective"] == "dpo"
    assert "training.objective" in flagged_keys(tmp_path, script)


def test_trainer_command_with_only_a_model_type_is_read(tmp_path):
    script = "python run_clm.py --model_type gpt2 --do_train --output_dir out --fp16"
    result = import_files(tmp_path, {"run.sh": script}, "model.name=gpt2")
    assert tomllib.loads(result.text)["training"]["precision"] == "fp16"


def test_unknown_megatron_option_flags_its_key(tmp_path):
    script = f"{MEGATRON_COMMAND} --max-text-len 64"
    assert "model.sequence_length" in flagged_keys(tmp_path, script)


def test_key_that_the_user_sets_is_not_flagged(tmp_path):
    assert "batch.micro" not in flagged_keys(tmp_path, f"{COMMAND} --my_bs 2", "batch.micro=2")


def test_value_from_an_unknown_branch_is_a_guess(tmp_path):
    branch = "MAX_LEN=256\nif grep -q long data.txt; then MAX_LEN=1024; fi\n"
    script = branch + COMMAND.replace("512", "$MAX_LEN")
    assert flagged_keys(tmp_path, script) - flagged_keys(tmp_path, COMMAND) == {
        "model.sequence_length"
    }


@pytest.mark.parametrize(
    ("body", "is_known"),
    [
        ('case "$1" in 1|yes) echo on;; *) echo off;; esac', True),
        ('if [ "$1" = yes ]; then echo on; return; fi; echo off', True),
        ("if [ -f marker ]; then echo on; else echo off; fi", False),
        ('if [ "$UNSET" = 1 ]; then echo on; else echo off; fi', False),
        ("nvidia-smi -L | wc -l", False),
        ('echo "$(switch yes)"', False),
    ],
)
def test_output_of_a_shell_function_is_used_only_if_it_is_certain(body, is_known):
    trace = interpret_script(f'switch() {{ {body}; }}\nA=yes\ntrain "$(switch "$A")"')
    assert trace.commands[-1][1] == "on" if is_known else "$(switch" in trace.commands[-1][1]


def test_first_deepseek_moe_has_its_published_size():
    config = {
        "model_type": "deepseek",
        "hidden_size": 2048,
        "num_hidden_layers": 28,
        "num_attention_heads": 16,
        "intermediate_size": 10944,
        "vocab_size": 102400,
        "n_routed_experts": 64,
        "n_shared_experts": 2,
        "num_experts_per_tok": 6,
        "moe_intermediate_size": 1408,
        "first_k_dense_replace": 1,
    }
    model = build_from_config(json.dumps(config), {"sequence_length": 8})
    assert model.parameters == pytest.approx(16.4e9, rel=0.005)


def test_sourced_script_may_contain_python_in_a_here_document(tmp_path):
    files = {
        "run.sh": f"source lib/common.sh\n{COMMAND.replace('512', '$LENGTH')}",
        "lib/common.sh": "LENGTH=384\npython <<'END'\nimport sys\nEND\n",
    }
    assert import_files(tmp_path, files).plan.model.sequence_length == 384


@pytest.mark.parametrize(("option", "is_flagged"), [("", True), ("--use_lora False", False)])
def test_program_named_after_lora_flags_the_rank(tmp_path, option, is_flagged):
    script = f"{COMMAND.replace('train.py', 'sft_lora.py')} {option}"
    assert ("model.lora_rank" in flagged_keys(tmp_path, script)) == is_flagged


def test_missing_launcher_config_flags_precision_and_sharding(tmp_path):
    script = (
        "accelerate launch --config_file gone.yaml train.py --model_name_or_path gpt2"
        " --per_device_train_batch_size 1 --bf16 False"
    )
    assert flagged_keys(tmp_path, script) >= {"training.precision", "parallelism.zero"}


def test_own_program_is_recognized_without_learning_rate_or_epochs(tmp_path):
    script = (
        "python run.py --model_path gpt2 --save_steps 9 --low_rank_training True --load_in_bits 4"
    )
    model = import_files(tmp_path, {"run.sh": script}).plan.model
    assert (model.lora_rank, model.quantization) == (16, "nf4")


@pytest.mark.parametrize(
    "argument", ["config_path=recipes/job.yaml", "--config /home/ann/project/recipes/job.yaml"]
)
def test_config_is_found_as_an_override_or_by_the_end_of_its_path(tmp_path, argument):
    files = {
        "run.sh": f"torchrun --nproc_per_node 1 main.py {argument}",
        "recipes/job.yaml": "model_name_or_path: gpt2\nper_device_train_batch_size: 3\n",
    }
    assert import_files(tmp_path, files).plan.batch.micro == 3


def test_own_program_under_the_deepspeed_launcher_flags_sharding(tmp_path):
    script = "deepspeed --num_gpus 2 run.py --model_path gpt2 --lr 1e-4"
    assert "parallelism.zero" in flagged_keys(tmp_path, script)
