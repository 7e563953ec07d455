"""A small transformer on groups of unequal size, whose predictions take milliseconds."""

from rehearsal import Plan

H100, A100, A100_40GB = "h100-sxm5-80gb", "a100-sxm4-80gb", "a100-sxm4-40gb"
ONE_FAST = ((H100, 1), (A100, 3))
REPLICAS_ON_NODES = {"parallelism.order": "tensor-pipeline-data"}
STAGES_BY_TIME = {"parallelism.balance": "time"}
BATCH_BY_TIME = {"batch.balance": "time"}


def make_mixed(changes=None, groups=ONE_FAST):
    """Build the job on groups of `(device, nodes)` or `(device, nodes, price)`, with changes."""
    tables = {
        "model": {"family": "llama", "layers": 8, "hidden": 2048, "heads": 16, "vocabulary": 1024}
        | {"sequence_length": 2048, "feed_forward": 8192, "attention": "flash"},
        "batch": {"global": 24, "micro": 1},
        "parallelism": {"zero": 0},
        "cluster": {
            "groups": [dict(zip(("device", "nodes", "price"), g, strict=False)) for g in groups],
            "gpus_per_node": 1,
            "network": {"link": "infiniband-hdr"},
        },
    }
    return Plan.from_mapping(tables, changes)


def make_slowed(slowdowns, changes=None):
    """Build the job on A100 nodes with a slowdown each."""
    stragglers = [{"nodes": [n], "slowdown": s} for n, s in enumerate(slowdowns) if s > 1]
    return make_mixed(
        {"cluster.stragglers": stragglers} | (changes or {}), [(A100, len(slowdowns))]
    )
