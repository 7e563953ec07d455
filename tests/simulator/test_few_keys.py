"""Plans that say little else than model, machine, split and library."""

import tomllib

import pytest

from rehearsal import Plan, simulate
from rehearsal.simulator.output.reporting.notes import plan_notes
from rehearsal.simulator.prediction.defaults import with_micro_batches

GPT = {"family": "gpt", "sequence_length": 2048, "vocabulary": 51200}
HDR = {"network": {"link": "infiniband-hdr"}}


def plan_of(shape, batch, split, nodes, library="megatron-lm", **cluster):
    layers, hidden, heads = shape
    return Plan.from_mapping(
        {
            "model": {**GPT, "layers": layers, "hidden": hidden, "heads": heads},
            "batch": dict(zip(("global", "micro"), batch, strict=True)),
            "parallelism": dict(zip(("tensor", "pipeline"), split, strict=True)),
            "training": {"precision": "fp16", "library": library},
            "cluster": {"device": "a100", "nodes": nodes, "devices_per_node": 8, **cluster},
        }
    )


@pytest.mark.parametrize(
    ("plan", "measured"),
    [
        # Megatron-LM, arXiv:2104.04473, table 1: 3.6B and 7.5B.
        (((30, 3072, 32), (512, 16), (2, 1), 8), 3.711),
        (((36, 4096, 32), (512, 16), (4, 1), 16), 3.691),
        # vTrain, data/ground_truth_multi.csv: Megatron-DeepSpeed, 3.6B.
        (((30, 3072, 32), (512, 4), (4, 1), 8, "deepspeed"), 4.764),
    ],
)
def test_published_runs_are_met_by_few_keys(plan, measured):
    # The software of 2021 had no fused attention, and these runs recomputed all layers.
    keys = {"model.attention": "materialized", "parallelism.recompute": "full"}
    result = simulate(plan_of(*plan, **HDR).replace(keys))

    assert result.step_time_s == pytest.approx(measured, rel=0.13)


def test_blocks_are_computed_again_only_where_they_do_not_fit():
    large = plan_of((36, 4096, 32), (512, 16), (4, 1), 16)
    small = plan_of((36, 4096, 32), (512, 1), (4, 1), 16)

    changed = with_micro_batches(large)

    assert changed.parallelism.recompute == "full"
    assert with_micro_batches(small).parallelism.recompute == "none"
    assert any("to avoid OOM" in note for note in plan_notes(changed, ""))
    assert "recompute = " not in changed.dump()


def test_what_is_computed_again_is_left_alone_if_the_plan_says_it():
    plan = plan_of((36, 4096, 32), (512, 16), (4, 1), 16)
    said = plan.replace({"parallelism.recompute": "none"})
    bare = plan.replace({"training.library": None})

    assert with_micro_batches(said).parallelism.recompute == "none"
    assert with_micro_batches(bare).parallelism.recompute == "none"


@pytest.mark.parametrize(
    ("device", "network", "adapters"),
    [
        ("a100", {"link": "infiniband-hdr"}, 8),
        ("a100", {"link": "roce-100", "adapters_per_node": 4}, 4),
        ("a100", {"link": "ethernet-100"}, 1),
        ("a100", {"link": "infiniband-hdr", "bandwidth": "10 GB/s"}, 1),
        ("v100", {"link": "infiniband-edr"}, 1),
    ],
)
def test_a_link_alone_is_that_of_each_device_where_nodes_are_sold_so(device, network, adapters):
    shape = ((36, 4096, 32), (512, 1), (4, 1), 16)
    plan = plan_of(*shape, device=device, network=network)
    bare = plan.replace({"training.library": None})

    assert plan.cluster.network.adapters_per_node == adapters
    assert bare.cluster.network.adapters_per_node == network.get("adapters_per_node", 1)
    assert Plan.from_mapping(tomllib.loads(plan.dump())) == plan


def test_adapters_that_were_taken_are_told_and_taken_anew():
    plan = plan_of((36, 4096, 32), (512, 1), (4, 1), 16, **HDR)
    other = plan.replace({"cluster.device": "v100"})

    assert any("8 infiniband-hdr NICs per node" in note for note in plan_notes(plan, ""))
    assert other.cluster.network.adapters_per_node == 1
    assert "adapters_per_node" not in plan.dump()


def test_one_bit_adam_has_whole_gradients_under_deepspeed():
    plan = plan_of((24, 1024, 16), (512, 1), (1, 1), 16, "deepspeed")
    packed = plan.replace({"synchronization.compression": "one-bit"})

    assert plan.parallelism.zero == 1
    assert packed.parallelism.zero == 0


def test_the_report_names_what_depends_on_the_year():
    old = plan_of((36, 4096, 32), (512, 1), (4, 2), 16)
    said = old.replace({"model.attention": "flash", "parallelism.schedule": "1f1b"})

    def told(plan):
        return "".join(note for note in plan_notes(plan, "") if "optional" in note)

    assert "flash-1" in told(old)
    assert "flash-1" not in told(old.replace({"training.attention_kernel": "flash-2"}))
    assert "virtual_stages" in told(old)
    assert "model.attention" not in told(old.replace({"cluster.device": "v100"}))
    assert "model.fused_loss" in told(old)
    assert "flash-3" in told(old.replace({"cluster.device": "h100"}))
    assert "virtual_stages" not in told(said)
    assert not told(old.replace({"training.library": None}))
