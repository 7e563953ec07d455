"""Plans that set little more than model, cluster, parallel sizes and library."""

import pytest

from rehearsal import Plan, simulate
from rehearsal.simulator.output.reporting.default_notes import describe_automatic_defaults
from rehearsal.simulator.prediction.resolve import resolve_plan

GPT = {"family": "gpt", "sequence_length": 2048, "vocabulary": 51200}
HDR_NETWORK = {"network": {"link": "infiniband-hdr"}}


def make_plan(shape, batch, parallel_sizes, nodes, library="megatron-lm", **cluster):
    layers, hidden, heads = shape
    return Plan.from_mapping(
        {
            "model": {**GPT, "layers": layers, "hidden": hidden, "heads": heads},
            "batch": dict(zip(("global", "micro"), batch, strict=True)),
            "parallelism": dict(zip(("tensor", "pipeline"), parallel_sizes, strict=True)),
            "training": {"precision": "fp16", "library": library},
            "cluster": {"device": "a100", "nodes": nodes, "gpus_per_node": 8, **cluster},
        }
    )


@pytest.mark.parametrize(
    ("plan_args", "measured"),
    [
        # Megatron-LM, arXiv:2104.04473, table 1: 3.6B and 7.5B.
        (((30, 3072, 32), (512, 16), (2, 1), 8), 3.711),
        (((36, 4096, 32), (512, 16), (4, 1), 16), 3.691),
        # vTrain, data/ground_truth_multi.csv: Megatron-DeepSpeed, 3.6B.
        (((30, 3072, 32), (512, 4), (4, 1), 8, "deepspeed"), 4.764),
    ],
)
def test_minimal_plans_match_published_step_times(plan_args, measured):
    # Megatron of 2021 fused only the softmax of attention, and these runs recomputed all layers.
    overrides = {"model.attention": "materialized", "model.kernels": "library"}
    overrides |= {"parallelism.recompute": "full"}
    result = simulate(make_plan(*plan_args, **HDR_NETWORK).replace(overrides))

    assert result.step_time_s == pytest.approx(measured, rel=0.13)


def test_recomputation_is_enabled_only_to_avoid_oom():
    large = make_plan((36, 4096, 32), (512, 16), (4, 1), 16)
    small = make_plan((36, 4096, 32), (512, 1), (4, 1), 16)

    resolved = resolve_plan(large).source

    assert resolved.parallelism.recompute == "full"
    assert resolve_plan(small).source.parallelism.recompute == "none"
    assert any("to avoid OOM" in note for note in describe_automatic_defaults(resolved))
    assert "recompute = " not in resolved.dump()


def test_recomputation_stays_off_if_set_to_none_or_no_library_is_given():
    plan = make_plan((36, 4096, 32), (512, 16), (4, 1), 16)
    explicit = plan.replace({"parallelism.recompute": "none"})
    without_library = plan.replace({"training.library": None})

    assert resolve_plan(explicit).source.parallelism.recompute == "none"
    assert resolve_plan(without_library).source.parallelism.recompute == "none"


def test_default_nic_count_is_reported_and_follows_device_changes():
    plan = make_plan((36, 4096, 32), (512, 1), (4, 1), 16, **HDR_NETWORK)
    v100_plan = plan.replace({"cluster.device": "v100"})

    assert any(
        "8 infiniband-hdr NICs per node" in note for note in describe_automatic_defaults(plan)
    )
    assert v100_plan.cluster.network.nics_per_node == 4
    assert "nics_per_node" not in plan.dump()


def test_one_bit_adam_disables_zero_under_deepspeed():
    plan = make_plan((24, 1024, 16), (512, 1), (1, 1), 16, "deepspeed")
    compressed = plan.replace({"synchronization.compression": "one-bit"})

    assert plan.parallelism.zero == 1
    assert compressed.parallelism.zero == 0


def test_common_launch_flags_of_megatron_are_alternatives():
    result = simulate(make_plan((36, 4096, 32), (512, 1), (4, 2), 16))
    alternatives = {each.key: each.alternative for each in result.assumptions}

    assert alternatives["parallelism.schedule"]["parallelism.virtual_stages"] == 2
    assert alternatives["parallelism.zero"] == {"training.library": "megatron-recipe"}
    assert alternatives["model.fused_loss"] == {"model.fused_loss": True}
    assert alternatives["training.attention_kernel"]
