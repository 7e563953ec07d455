"""Nodes of T4 communicate through host memory, unless a plan or its profile says otherwise."""

import pytest

from rehearsal import Plan, simulate

# The job of DachengLi1/AMP @72eeea4, which took 1.20 s with TP 1 and 1.74 s with TP 2.
PIPELINE = Plan.from_mapping(
    {
        "model": {
            "name": "gpt2-medium",
            "sequence_length": 1024,
            "vocabulary": 50304,
            "kernels": "library",
        },
        "batch": {"global": 32, "micro": 1},
        "parallelism": {"pipeline": 4, "zero": 0},
        "training": {"library": "deepspeed", "precision": "fp16", "gradient_precision": "fp32"},
        "synchronization": {"overlap": False},
        "cluster": {
            "device": "t4",
            "nodes": 4,
            "gpus_per_node": 4,
            "network": {"link": "ethernet-50"},
        },
    }
)
ONE_NODE = PIPELINE.replace(nodes=1, pipeline=1, tensor=2, global_=4)


def step_time(plan, **changes):
    return simulate(plan.replace(**changes)).step_time_s


def test_tensor_parallelism_does_not_pay():
    assert step_time(PIPELINE, tensor=1) < step_time(PIPELINE, tensor=2)
    assert step_time(ONE_NODE) == step_time(ONE_NODE, peer_to_peer=False)
    assert step_time(ONE_NODE) > 1.2 * step_time(ONE_NODE, peer_to_peer=True)


@pytest.mark.parametrize(
    ("changes", "bytes_per_element"),
    [({}, 2), ({"precision": "bf16", "device": "a100"}, 4), ({"library": "megatron-lm"}, 4)],
)
def test_deepspeed_sums_tied_fp16_gradients_without_a_cast(changes, bytes_per_element):
    result = simulate(PIPELINE.replace(changes))
    (tied,) = (stats.kind for stats in result.messages[0] if stats.kind.axis == "embedding")
    assert tied.bytes == bytes_per_element * 50304 * 1024


def test_a_fit_of_the_pcie_link_is_used(tmp_path):
    path = tmp_path / "links.toml"
    fit = 'efficiency = "0.1"\nstart = "5 us"\nhop = "5 us"\ntransfer = "5 us"\n'
    path.write_text(f'basis = "a log"\nbase = "generic"\n[links.pcie-3-x16]\n{fit}')
    plan = ONE_NODE.replace(profile=str(path))
    assert step_time(plan) == step_time(plan, peer_to_peer=True) != step_time(ONE_NODE)
    assert step_time(plan, profile=None) == step_time(ONE_NODE)
