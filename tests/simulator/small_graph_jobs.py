"""Small network-bound plans on topology graphs."""

from rehearsal import Plan
from rehearsal.simulator.prediction.collective_benchmark.plan import CollectivePlan

MODEL = {"family": "gpt", "layers": 1, "hidden": 1024, "heads": 8, "sequence_length": 128}


def make_cluster(nodes, network):
    network = {"link": "roce-10", **network}
    return {"device": "a100", "nodes": nodes, "gpus_per_node": 1, "network": network}


def training_plan(changes=(), nodes=8, **network):
    tables = {
        "model": MODEL | {"vocabulary": 8192},
        "batch": {"global": nodes, "micro": 1},
        "parallelism": {"zero": 0},
        "cluster": make_cluster(nodes, network),
    }
    return Plan.from_mapping(tables, dict(changes))


def collective_plan(changes=(), nodes=8, **network):
    collective = {"pattern": "all-to-all", "size": "100 MB"}
    tables = {"collective": collective, "cluster": make_cluster(nodes, network)}
    return CollectivePlan.from_mapping(tables, dict(changes))
