"""The more a job waits for its host, the further its interval reaches."""

from itertools import pairwise

import pytest

from rehearsal import Plan, simulate
from rehearsal.simulator.prediction.intervals.step_uncertainty import get_uncertainty
from rehearsal.simulator.prediction.intervals.table import load_table

SHORT_SAMPLES = Plan.from_mapping(
    {
        "model": {"name": "qwen2.5-1.5b", "sequence_length": 512},
        "batch": {"global": 64, "micro": 1},
        "parallelism": {"zero": 3},
        "training": {"library": "hf-fsdp"},
        "cluster": {"device": "h100", "nodes": 1, "gpus_per_node": 8},
    }
)


def find_slowdown(plan):
    return get_uncertainty(simulate(plan)).get_range("launches").high


@pytest.mark.parametrize(
    "changes",
    [
        {},
        {"device": "mi300x"},
        {"model.name": "qwen3-30b-a3b", "model.layers": 4, "seq_len": 64},
        {"scheme": "local-sgd", "zero": 0, "seq_len": 128},
    ],
)
def test_launch_bound_job_takes_nearly_all_of_a_slow_hosts_factor(changes):
    factor = load_table().unknowns["launches"].slow
    assert factor**0.6 < find_slowdown(SHORT_SAMPLES.replace(changes)) <= 1.001 * factor


def test_slow_host_matters_less_and_less_as_samples_grow():
    plan = SHORT_SAMPLES.replace({"micro": 2})
    slowdowns = [find_slowdown(plan.replace(seq_len=length)) for length in range(1024, 8193, 1024)]
    assert slowdowns[0] > 1.5
    assert slowdowns[-1] < 1.03
    for before, after in pairwise(slowdowns):
        assert before / 1.3 < after <= before
