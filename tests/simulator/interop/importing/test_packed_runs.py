"""Packing survives an import, and shortens a run that is counted in samples or epochs."""

import pytest

from rehearsal import Plan, export_plan, simulate
from tests.simulator.interop.importing.helpers import has_warning, import_files

AXOLOTL = """\
base_model: Qwen/Qwen3-14B
sequence_len: 8192
sample_packing: true
pad_to_sequence_len: true
micro_batch_size: 1
gradient_accumulation_steps: 4
num_epochs: 3
bf16: true
gradient_checkpointing: true
flash_attention: true
fsdp_version: 2
fsdp_config:
  reshard_after_forward: true
"""
FACTORY = "model_name_or_path: Qwen/Qwen2.5-3B\nfinetuning_type: lora\ncutoff_len: 1024\n"
TRAINER = "python t.py --model_name_or_path gpt2 --per_device_train_batch_size 2 --max_length 512"
PACKED = {
    "model": {"name": "llama3-8b", "sequence_length": 2048, "lora_rank": 16},
    "batch": {"global": 16, "micro": 2, "mean_length": 256, "padding": "packed"},
    "training": {"library": "hf-ddp-5"},
    "cluster": {"device": "h100", "gpus_per_node": 8},
    "run": {"epochs": 1, "dataset": 100_000},
}
NO_EPOCHS = {"run.epochs": None, "run.dataset": None}


def predict(changes):
    return simulate(Plan.from_mapping(PACKED, changes))


def length_keys(changes):
    """Return the keys of the assumed lengths whose alternative changes the run by a fifth."""
    return [
        each.key
        for each in predict(changes).assumptions
        if "length" in each.key and not 1 / 1.2 < each.time_ratio < 1.2
    ]


@pytest.mark.parametrize(
    "changes",
    [
        {},
        {"batch.length_deviation": 0},
        NO_EPOCHS | {"run.samples": 100_000},
        NO_EPOCHS | {"run.tokens": 25.6e6},
    ],
)
def test_eight_samples_fill_a_sequence(changes):
    assert predict(changes).cost.steps == 782


def test_packing_shortens_the_run():
    padded = predict({"batch.padding": "longest"}).cost
    assert padded.steps == 6250
    assert predict({}).cost.time_s < padded.time_s / 2


def test_packed_and_padded_samples_lose_the_same_tokens_to_truncation():
    long_samples = {"batch.mean_length": 1800}
    padded = predict(long_samples | NO_EPOCHS | {"batch.padding": "longest", "run.tokens": 1e9})
    tokens_per_sample = 1e9 / (16 * padded.cost.steps)
    expected_steps = 100_000 * tokens_per_sample / (16 * 2048)
    assert predict(long_samples).cost.steps == pytest.approx(expected_steps, rel=2e-3)


def test_report_says_when_unstated_lengths_matter():
    unstated = {"batch.mean_length": None}
    for padding in ("packed", None):
        (key,) = length_keys(unstated | {"batch.padding": padding})
        assert key == "batch.mean_length"
    (key,) = length_keys({"batch.padding": "longest", "batch.mean_length": 500})
    assert key == "batch.length_deviation"
    assert not length_keys({})
    assert not length_keys(unstated | {"batch.padding": "max-length"})
    assert not length_keys(unstated | NO_EPOCHS | {"run.tokens": 1e9})


@pytest.mark.parametrize(
    ("name", "text", "padding"),
    [
        ("a.yml", AXOLOTL.replace("sample_packing: true", "sample_packing: false"), "max-length"),
        ("a.yml", AXOLOTL.replace("sample_packing", "batch_flattening"), "none"),
        ("f.yaml", f"{FACTORY}stage: sft\npacking: false\nneat_packing: true\n", "packed"),
        ("f.yaml", f"{FACTORY}stage: pt\n", "packed"),
        ("f.yaml", f"{FACTORY}stage: sft\n", None),
        ("t.sh", f"{TRAINER} --packing --padding_free", "packed"),
        ("t.sh", f"{TRAINER} --padding_free true", "none"),
        ("t.sh", f"{TRAINER} --packing_samples", "none"),
    ],
)
def test_each_tools_switch_sets_the_padding(tmp_path, name, text, padding):
    imported = import_files(tmp_path, {name: text})
    assert imported.plan.batch.padding == padding
    assert has_warning(imported, "batch.mean_length") == (padding in {None, "none"})


def test_axolotl_job_stays_packed(tmp_path):
    overrides = ("cluster.gpus_per_node=8", "run.dataset=100000")
    plan = import_files(tmp_path, {"job.yml": AXOLOTL}, *overrides).plan
    assert simulate(plan.replace(mean_length=1200)).cost.steps == 1374
    exported = export_plan(plan, "accelerate")
    assert "Pack the samples" in exported
    assert "Unlike axolotl, this job keeps fp32 master weights" in exported
