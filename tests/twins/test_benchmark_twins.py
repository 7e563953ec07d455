"""Links fitted to a simulated site's all-reduce logs predict its other collectives."""

import random

import pytest

from rehearsal.calibration.nccl_tests.links import fit_log
from rehearsal.simulator.primitives.workload import Message
from tests.twins.jobs import load
from tests.twins.measurements import write_nccl_tests
from tests.twins.sites import Site

JOB = {"model.name": "llama3-8b", "batch.global": 64, "batch.micro": 1}
ONE_NIC = {"cluster.device": "l40s", "cluster.network.link": "infiniband-hdr"}


@pytest.mark.parametrize(
    ("site", "cluster"),
    [
        # NVLS runs the large all-reduces, so the logs show rings only with small messages.
        (Site("nvlink", 2.0), {"cluster.device": "h100"}),
        (Site("network", 2.0), {"cluster.device": "h100"}),
        # PCIe is the bottleneck, so the logs show neither the NICs' number nor their speed.
        (Site("none", 1.0), ONE_NIC),
    ],
    ids=["nvlink", "network", "pcie-bound"],
)
def test_all_reduce_logs_predict_a_large_all_gather(site, cluster, tmp_path):
    cluster, profile = cluster | {"cluster.gpus_per_node": 8}, tmp_path / "links.toml"
    logs = write_nccl_tests(site, cluster, random.Random(0), tmp_path)
    fit_log(logs, profile, [f"{key}={value}" for key, value in cluster.items() if "link" in key])
    for nodes in (1, 8):
        plan = load(JOB | cluster | {"cluster.nodes": nodes})
        fitted = plan.replace({"cluster.profile": str(profile)})
        predicted, true = (
            cost_model.message_time(Message("test", "all-gather", "data", 2**29))
            for cost_model in (
                Site("none", 1.0).build_benchmark_cost_model(fitted),
                site.build_benchmark_cost_model(plan),
            )
        )
        assert predicted == pytest.approx(true, rel=0.15)
