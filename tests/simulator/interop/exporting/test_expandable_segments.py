"""`training.expandable_segments` in imports, exports and OOM advice."""

import pytest

from rehearsal import Plan, export_plan, import_plan, simulate

KEY = "training.expandable_segments"
PLAN = {
    "model": {"name": "llama3-8b", "sequence_length": 2048},
    "batch": {"micro": 1, "global": 8},
    "training": {"library": "hf-fsdp", "tool": "hf-trainer"},
    "cluster": {"gpu": "h100", "nodes": 1, "gpus_per_node": 8},
}
COMMAND = (
    "torchrun --nproc_per_node 8 train.py --model_name_or_path meta-llama/Meta-Llama-3-8B"
    " --per_device_train_batch_size 1 --bf16"
)


@pytest.mark.parametrize(
    ("variables", "is_expandable"),
    [
        ("", False),
        ("PYTORCH_CUDA_ALLOC_CONF=expandable_segments:True", True),
        ("export PYTORCH_ALLOC_CONF='max_split_size_mb:64, expandable_segments: True'\n", True),
        ("PYTORCH_ALLOC_CONF=expandable_segments:False", False),
        (
            "PYTORCH_ALLOC_CONF=expandable_segments:True PYTORCH_CUDA_ALLOC_CONF=backend:native",
            False,
        ),
    ],
)
def test_import_reads_the_allocators_variables(tmp_path, variables, is_expandable):
    script = tmp_path / "job.sh"
    script.write_text(f"{variables} {COMMAND}\n")
    assert import_plan(script).plan.training.expandable_segments == is_expandable


@pytest.mark.parametrize(
    ("tool", "gpus", "is_expandable"),
    [("axolotl", 1, True), ("llama-factory", 8, True), ("llama-factory", 1, False)],
)
def test_some_tools_set_the_variable_themselves(tool, gpus, is_expandable):
    changes = {"training.tool": tool, "cluster.gpus_per_node": gpus}
    assert Plan.from_mapping(PLAN).replace(changes).training.expandable_segments == is_expandable


@pytest.mark.parametrize(
    ("target", "library"),
    [
        *((name, name) for name in ("megatron-lm", "torchtitan", "torchtitan-0.4", "deepspeed")),
        *((name, "hf-fsdp") for name in ("accelerate", "transformers")),
    ],
)
@pytest.mark.parametrize("is_expandable", [False, True])
def test_every_export_sets_the_variable(target, library, is_expandable):
    changes = {"training.library": library, "training.tool": None, KEY: is_expandable}
    text = export_plan(PLAN, target, overrides=changes)
    assert ("expandable_segments:True" in text) == is_expandable


@pytest.mark.parametrize(("length", "suffices"), [(3400, True), (4608, False)])
def test_oom_advice_offers_it_where_it_suffices(length, suffices):
    changes = {"model.name": "qwen3-14b", "model.sequence_length": length, "batch.micro": 4}
    changes |= {"batch.global": 32, "parallelism.recompute": "full"}
    remedies = simulate(PLAN, overrides=changes).to_json()["remedies"]
    options = [remedy["options"] for remedy in remedies if remedy["change"] == {KEY: True}]
    assert options == [["PYTORCH_CUDA_ALLOC_CONF=expandable_segments:True"]] * suffices
