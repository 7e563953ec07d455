"""Messages share the ports of a switch as they share the links of a star."""

import pytest

from rehearsal import Plan, simulate

# Each stage has three replicas, so every second node holds parts of two stages.
STRADDLING = Plan.from_mapping(
    {
        "model": {
            "family": "llama",
            "layers": 6,
            "hidden": 512,
            "heads": 8,
            "feed_forward": 1024,
            "vocabulary": 128,
            "sequence_length": 2048,
        },
        "batch": {"micro": 8, "global": 144},
        "parallelism": {"zero": 0, "pipeline": 6, "overlap_sends": True},
        "cluster": {
            "device": "a100-sxm4-80gb",
            "nodes": 9,
            "gpus_per_node": 2,
            "network": {"link": "roce-10", "bandwidth": "1 Gbit/s", "nics_per_node": 1},
        },
    }
)


@pytest.mark.parametrize(
    "changes",
    [
        {"parallelism.schedule": "gpipe"},
        {"parallelism.schedule": "zb-h1"},
        {"parallelism.schedule": "gpipe", "parallelism.zero": 3},
    ],
    ids=str,
)
def test_straddling_stages_take_as_long_as_with_every_rank_and_link(changes):
    plan = STRADDLING.replace(changes)
    star = plan.replace({"cluster.network.topology": "star"})

    expected = simulate(star, is_folded=False).step_time_s

    assert simulate(star).step_time_s == pytest.approx(expected, rel=0.001)
    assert simulate(plan).step_time_s == pytest.approx(expected, rel=0.01)
