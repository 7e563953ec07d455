"""Only the uneven splits that a library can launch are offered."""

import pytest

from rehearsal import Plan
from rehearsal.simulator.planning.libraries.launchable_splits import list_launchable_balances
from rehearsal.simulator.planning.libraries.plan_defaults import check_library_support

STAGES = "parallelism.balance"
BATCH = "batch.balance"


def make_plan(training, **layout):
    return Plan.from_mapping(
        {
            "model": {"name": "llama3-8b"},
            "batch": {"global": 192, "micro": 1},
            "parallelism": layout,
            "training": training,
            "cluster": {"device": "h100", "nodes": 12, "gpus_per_node": 2},
        }
    )


@pytest.mark.parametrize(
    ("training", "layout", "keys"),
    [
        ({}, {}, (STAGES, BATCH)),
        ({"library": "ddp"}, {}, (BATCH,)),
        ({"library": "horovod"}, {}, (BATCH,)),
        ({"library": "hf-ddp"}, {}, ()),
        ({"library": "deepspeed"}, {"pipeline": 2}, ()),
        ({"library": "megatron-lm"}, {"pipeline": 4}, (STAGES,)),
        ({"library": "torchtitan"}, {"pipeline": 2, "stages": [20, 12]}, (STAGES,)),
        # NeMo RL has options only for the first and the last stage.
        ({"library": "nemo", "tool": "nemo-rl"}, {"pipeline": 2}, (STAGES,)),
        ({"library": "nemo", "tool": "nemo-rl"}, {"pipeline": 4}, ()),
        ({"library": "nemo", "tool": "nemo-rl"}, {"pipeline": 4, "stages": [9, 8, 8, 7]}, ()),
    ],
)
def test_launchable_balances_follow_the_library_and_the_tool(training, layout, keys):
    assert list_launchable_balances(make_plan(training, **layout)) == keys


def make_mixed_plan(library, second_device, changes):
    content = {
        "model": {"name": "gpt2"},
        "batch": {"global": 16, "micro": 1},
        "training": {"library": library, "precision": "fp16"},
        "cluster": {
            "groups": [{"device": "a100", "nodes": 1}, {"device": second_device, "nodes": 1}]
        },
    }
    return Plan.from_mapping(content, changes)


@pytest.mark.parametrize(
    ("library", "second_device", "keys"),
    [("megatron-lm", "h100", [BATCH]), ("megatron-lm", "a100", []), ("ddp", "h100", [])],
)
def test_uneven_batch_that_the_library_cannot_launch_is_an_issue(library, second_device, keys):
    plan = make_mixed_plan(library, second_device, {BATCH: "time"})

    assert [issue.key for issue in check_library_support(plan)] == keys


def test_default_attention_suits_every_gpu_type():
    stragglers = {"cluster.stragglers": [{"nodes": [1], "device": "v100"}]}

    assert make_mixed_plan("megatron-lm", "h100", {}).model.attention == "flash"
    assert make_mixed_plan("megatron-lm", "v100", {}).model.attention is None
    assert make_mixed_plan("megatron-lm", "a100", stragglers).model.attention is None
