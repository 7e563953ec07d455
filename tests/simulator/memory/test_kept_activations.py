"""Reports warn of the activations that TRL's offloading leaves on the GPU."""

import pytest

from rehearsal import Plan, simulate

PLAN = {
    "model": {"name": "qwen3-0.6b", "sequence_length": 1024, "lora_rank": 8},
    "batch": {"micro": 1, "global": 1},
    "parallelism": {"recompute": "none"},
    "training": {"library": "hf-ddp-5", "offload_activations": True},
    "cluster": {"device": "rtx-4090"},
}


@pytest.mark.parametrize(
    ("changes", "has_warning"),
    [
        ({}, True),
        ({"parallelism.recompute": "full"}, False),
        ({"training.offload_activations": False}, False),
        ({"training.library": "megatron-bridge"}, False),
    ],
)
def test_offloading_without_checkpointing_warns_under_the_trainer(changes, has_warning):
    text = simulate(Plan.from_mapping(PLAN, changes)).text()

    assert ("the peak may be far too low" in text) == has_warning
