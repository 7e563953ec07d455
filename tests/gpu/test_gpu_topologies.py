"""NCCL's own all-reduce takes its predicted time on a ring, a wheel and a random graph.

The hosts are network namespaces. Their links are so slow that they decide the time, and not the
turns that the ranks take on a shared GPU.
"""

import pytest

import rehearsal
from rehearsal.calibration.backend.emulated_network.capabilities import probe_support

pytestmark = pytest.mark.gpu

PLAN = {
    "model": {"family": "mlp", "widths": [1024] * 5},
    "batch": {"global": 8, "micro": 1},
    "training": {"precision": "fp32", "optimizer": "sgd"},
    "synchronization": {"overlap": False},
    "cluster": {
        "device": "h200",
        "nodes": 8,
        "gpus_per_node": 1,
        "network": {"link": "ethernet-1", "bandwidth": "200 Mbit/s", "multipath": "one"},
    },
}


@pytest.mark.parametrize("topology", ["ring", "wheel", "random"])
def test_all_reduce_of_nccl_takes_the_predicted_time(topology):
    if reason := probe_support().unavailable_reason:
        pytest.skip(reason)
    overrides = {"cluster.network.topology": topology}

    run = rehearsal.run(PLAN, overrides=overrides, device="cuda", network="emulated", steps=3)

    predicted = rehearsal.simulate(PLAN, overrides=overrides).step_time_s
    assert predicted == pytest.approx(run.details.step_time_s, rel=0.15)
