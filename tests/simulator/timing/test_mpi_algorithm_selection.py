"""MPI's algorithm selection by size and rank count, in collectives and in plans."""

import pytest

from rehearsal.simulator.api import simulate
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.prediction.collective_benchmark.plan import CollectivePlan
from rehearsal.simulator.prediction.collective_benchmark.result import predict_collective
from tests.samples.small_plans import small_plan_sections

EXPECTED_SELECTIONS = [  # from the sources that `select_mpi_algorithm` cites
    ("open-mpi", "all-reduce", "4 kB", 16, 8, "tree"),
    ("open-mpi", "all-reduce", "25 MB", 16, 8, "halving-doubling"),
    ("open-mpi", "all-reduce", "25 MB", 6, 1, "recursive-doubling"),
    ("open-mpi", "all-reduce", "64 kB", 16, 8 * 16, "halving-doubling"),
    ("open-mpi", "all-gather", "1 GB", 16, 8, "ring"),
    ("mpich", "all-reduce", "8 B", 16, 1, "recursive-doubling"),
    ("mpich", "all-reduce", "1 MB", 16, 1, "halving-doubling"),
    ("mpich", "all-gather", "64 kB", 6, 1, "bruck"),
    ("mpich", "all-gather", "1 MB", 16, 1, "ring"),
    ("mpich", "broadcast", "1 MB", 16, 1, "scatter-all-gather"),
]


def cluster_config(library, num_nodes, ranks_per_node, topology="switch"):
    return {
        "device": "xeon-8480",
        "nodes": num_nodes,
        "gpus_per_node": ranks_per_node,
        "backend": library,
        "network": {"link": "infiniband-hdr", "topology": topology},
    }


@pytest.mark.parametrize("choice", EXPECTED_SELECTIONS, ids=lambda choice: "-".join(choice[:3]))
def test_selected_algorithm_matches_open_mpi_and_mpich_decision_rules(choice):
    library, pattern, size, num_nodes, ranks_per_node, expected = choice
    plan_config = {
        "collective": {"pattern": pattern, "size": size},
        "cluster": cluster_config(library, num_nodes, ranks_per_node),
    }
    (part,) = predict_collective(CollectivePlan.from_mapping(plan_config)).parts
    assert part.algorithm == expected


@pytest.mark.parametrize("topology", ["switch", "star"])
def test_gradient_all_reduce_uses_mpi_algorithms(topology):
    mapping = small_plan_sections(data=16, hidden=512, per_node=1)
    mapping["cluster"] |= {"backend": "open-mpi"}
    mapping["cluster"]["network"]["topology"] = topology
    messages = simulate(Plan.from_mapping(mapping)).to_json()["messages"]
    used_algorithms = {message["algorithm"] for message in messages if message["axis"] == "data"}
    assert used_algorithms <= {"recursive-doubling", "halving-doubling", "tree"}


def test_mpi_all_reduce_between_gpus_runs_at_the_host_reduction_rate():
    """Intel MPI, which is MPICH, reaches 0.78 GB/s per process on any GPU link."""
    plan_config = {
        "collective": {"pattern": "all-reduce", "size": "1 GB"},
        "cluster": cluster_config("mpich", 2, 4) | {"device": "v100-sxm2-16gb"},
    }
    (part,) = predict_collective(CollectivePlan.from_mapping(plan_config)).parts
    assert part.time_s == pytest.approx(2 * 7 / 8 / 0.78, rel=0.01)
