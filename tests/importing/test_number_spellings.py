"""Every importer reads `2.0` and `"2"` as 2, and names what it cannot read."""

import json

import pytest

from rehearsal import import_plan

SPELLINGS = ["{}.0", '"{}"', '"{}.0"', "{}e0"]
DEEPSPEED = """{
"train_batch_size": <64>, "train_micro_batch_size_per_gpu": <2>,
"gradient_accumulation_steps": <8>, "bf16": {"enabled": true},
"zero_optimization": {"stage": <2>, "reduce_bucket_size": <1000000>}}"""
TORCHTITAN = """
[model]
name = "llama3"
flavor = "8B"
[training]
local_batch_size = <2>
seq_len = <1024>
steps = <7>
[parallelism]
tensor_parallel_degree = <2>
data_parallel_shard_degree = <8>
[activation_checkpoint]
selective_ac_option = <4>
"""
MEGATRON = """torchrun --nnodes <2> --nproc_per_node <4> pretrain_gpt.py \\
--num-layers <4> --hidden-size <512> --num-attention-heads <8> --seq-length <256> \\
--micro-batch-size <2> --global-batch-size <64> --tensor-model-parallel-size <2> \\
--num-experts <4> --bf16
"""


def imported(folder, name, template, spelling="{}", changes=()):
    before, after = spelling.split("{}")
    path = folder / name
    path.write_text(template.replace("<", before).replace(">", after))
    return import_plan(path, changes)


@pytest.mark.parametrize("spelling", SPELLINGS)
@pytest.mark.parametrize(
    ("name", "template", "batch"),
    [("a.json", DEEPSPEED, 64), ("a.toml", TORCHTITAN, 16), ("a.sh", MEGATRON, 64)],
    ids=["deepspeed", "torchtitan", "megatron"],
)
def test_a_spelling_gives_the_same_plan(tmp_path, name, template, batch, spelling):
    found = imported(tmp_path, name, template, spelling)
    assert f"global = {batch}" in found.text
    assert found.plan.batch.micro == 2
    assert found.text == imported(tmp_path, name, template).text


def test_an_override_may_be_a_float(tmp_path):
    template = '{"train_micro_batch_size_per_gpu": 2}'
    found = imported(tmp_path, "a.json", template, changes=["cluster.nodes=4.0"])
    assert "global = 64" in found.text


@pytest.mark.parametrize(
    ("enabled", "precision"),
    [("false", "fp32"), (0, "fp32"), ("True", "fp16"), (1, "fp16"), ("auto", "fp16")],
)
def test_a_flag_may_be_quoted_or_a_number(tmp_path, enabled, precision):
    found = imported(tmp_path, "a.json", json.dumps({"fp16": {"enabled": enabled}}))
    assert found.plan.training.precision == precision


@pytest.mark.parametrize(
    ("name", "template", "comment"),
    [
        ("a.json", DEEPSPEED.replace('"stage": <2>', '"stage": 2.5'), "stage = 2.5"),
        ("a.json", DEEPSPEED.replace('"stage": <2>', '"stage": 4'), "stage = 4"),
        ("a.toml", TORCHTITAN.replace("<1024>", '"long"'), "seq_len = long"),
    ],
    ids=["fraction", "range", "word"],
)
def test_an_unreadable_number_is_named(tmp_path, name, template, comment):
    lines = imported(tmp_path, name, template).text.splitlines()
    assert any(line.startswith("#") and line.endswith(comment) for line in lines)
