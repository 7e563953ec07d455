"""FSDP's peaks and bytes, against the Trainer and TRL on the mock GPU (torch 2.16)."""

import pytest

from rehearsal import simulate

GIB = 2**30
FSDP1 = {"parallelism.fsdp_version": 1}
LORA = {"model.lora_rank": 8, "model.lora_targets": "all"}
SFT = {"training.tool": "trl"}
DPO = SFT | {"training.objective": "dpo"}
EXPANDABLE = {"training.expandable_segments": True}


def predict(*job):
    model, length, micro, accumulation, gpus, changes = job
    plan = {
        "model": {"name": model, "sequence_length": length},
        "batch": {"micro": micro, "global": micro * accumulation * gpus},
        "parallelism": {"zero": 3, "recompute": "full"},
        "training": {"library": "hf-fsdp", "tool": "hf-trainer"},
        "cluster": {"gpu": "h200", "nodes": max(gpus // 8, 1), "gpus_per_node": min(gpus, 8)},
    }
    return simulate(plan, overrides=changes, engine="analytical")


MEASURED_GIB = {
    "shards beside accumulated gradients": (("qwen3-14b", 4096, 1, 4, 16, {}), 48.4, 59.0),
    "expandable segments": (("llama3-8b", 32768, 1, 1, 32, EXPANDABLE), 59.8, 71.0),
    "padded shards of 8 experts": (("mixtral-8x7b", 4096, 1, 2, 32, SFT), 183.7, 220.7),
    "a reference in one unit": (("llama3-8b", 1024, 1, 2, 8, DPO), 61.6, 70.8),
    "FSDP1's gradient pool": (("qwen2.5-7b", 1024, 2, 2, 4, FSDP1), 41.4, 54.0),
    "FSDP1's root": (("mistral-nemo-12b", 2048, 1, 1, 32, FSDP1 | SFT | EXPANDABLE), 13.0, 22.0),
}


@pytest.mark.parametrize("name", MEASURED_GIB)
def test_peaks_match_the_mock_gpu(name):
    job, allocated, reserved = MEASURED_GIB[name]
    memory = predict(*job).memory
    assert memory.allocated / GIB == pytest.approx(allocated, rel=0.02)
    assert memory.reserved / GIB == pytest.approx(reserved, rel=0.03)


def test_fsdp2_frees_the_previous_all_gather_before_it_copies_out_a_frozen_layer():
    lora = {"model.lora_rank": 8, "model.lora_targets": "attention"}
    memory = predict("mixtral-8x22b", 1024, 1, 1, 8, lora).memory
    assert memory.allocated / GIB == pytest.approx(43.3, rel=0.02)


@pytest.mark.parametrize(
    ("job", "gathered_bytes"),
    [
        (("phi4-mini", 1024, 1, 2, 16, FSDP1 | DPO), 41_115_466_368),
        (("qwen2.5-3b", 4096, 1, 2, 4, FSDP1 | DPO | LORA), 34_719_171_232),
    ],
)
def test_fsdp1_gathers_its_root_and_a_tied_table_once(job, gathered_bytes):
    rows = [row for row in predict(*job).to_json()["messages"] if row["op"] == "all-gather"]
    assert sum(row["bytes"] * row["count"] for row in rows) == pytest.approx(gathered_bytes, 1e-3)


def test_the_trainers_fsdp_offloads_parameters_with_the_optimizer():
    memory = predict("llama3.2-1b", 1024, 1, 1, 8, {"training.offload": True}).memory
    assert memory.weights == memory.optimizer == 0
