"""Import and export of FSDP jobs that wrap only the root module."""

import pytest

from rehearsal import Plan, export_plan, import_plan

TRAINER = "torchrun --nproc_per_node 8 train.py --model_name_or_path meta-llama/Llama-3.2-1B --bf16"
CONFIG = "distributed_type: FSDP\nnum_processes: 8\nfsdp_config:\n  fsdp_version: 1\n"
LAUNCH = (
    "accelerate launch --config_file c.yaml train.py --model_name_or_path meta-llama/Llama-3.2-1B"
)
OLD = "pip install transformers==4.57.1\n"


def import_parallelism(tmp_path, script, config=""):
    (tmp_path / "c.yaml").write_text(config)
    (tmp_path / "job.sh").write_text(script)
    return import_plan(tmp_path / "job.sh").plan.parallelism


@pytest.mark.parametrize(
    ("script", "config", "gather"),
    [
        (f"{OLD}{TRAINER} --fsdp full_shard", "", "model"),
        (f"{OLD}{TRAINER} --fsdp 'full_shard auto_wrap'", "", "layer"),
        (f"{OLD}{TRAINER} --fsdp full_shard --use_peft --lora_r 8", "", "layer"),
        (f"{TRAINER} --fsdp full_shard", "", "layer"),
        (LAUNCH, f"{CONFIG}  fsdp_auto_wrap_policy: NO_WRAP", "model"),
        (LAUNCH, f"{CONFIG}  fsdp_auto_wrap_policy: TRANSFORMER_BASED_WRAP", "layer"),
        (LAUNCH, CONFIG, "model"),
    ],
)
def test_a_job_without_a_policy_wraps_only_the_root(tmp_path, script, config, gather):
    assert import_parallelism(tmp_path, script, config).gather == gather


def test_a_root_under_shard_grad_op_is_zero_3_without_resharding(tmp_path):
    imported = import_parallelism(tmp_path, f"{OLD}{TRAINER} --fsdp shard_grad_op")
    assert (imported.zero, imported.reshard, imported.gather) == (3, False, "model")


@pytest.mark.parametrize("target", ["accelerate", "transformers"])
def test_an_export_has_no_policy(target):
    tables = {
        "model": {"name": "llama3.2-1b"},
        "batch": {"global": 8, "micro": 1},
        "parallelism": {"zero": 3, "gather": "model"},
        "training": {"library": "hf-fsdp"},
        "cluster": {"device": "h100", "gpus_per_node": 8},
    }
    assert '"no_wrap"' in str(export_plan(Plan.from_mapping(tables), target)).lower()
