"""Random plans with link contention, small enough to simulate every message."""

import random
from typing import NamedTuple
from unittest.mock import patch

from rehearsal import Plan, simulate
from rehearsal.simulator.engines.routing import workload_routing


def contended_plan(seed: int) -> Plan:
    """Build a plan of 8 to 32 GPUs that spends much of its step on a slow network."""
    choose = random.Random(seed).choice
    nodes, per_node = choose([(4, 2), (4, 4), (8, 1), (8, 2), (8, 4), (16, 1), (16, 2)])
    pipeline, tensor = choose([1, 2, 2, 4]), choose([1, 1, 2])
    data = nodes * per_node // (pipeline * tensor)
    expert = min(choose([1, 1, 4, 8]), data)
    model = {
        "family": "llama",
        "layers": 4,
        "hidden": choose([1024, 2048]),
        "heads": 16,
        "feed_forward": 4096,
        "vocabulary": 8192,
        "sequence_length": choose([1024, 4096]),
    }
    if expert > 1:
        model |= {"experts": 8, "top_k": 2}
    oversubscription = choose([1, 2, 4])
    network = choose(
        [
            {"topology": "fat-tree"},
            {"topology": "leaf-spine", "leaves": choose([2, 4]), "spines": 2},
            {"topology": "rail-optimized", "groups": choose([1, 2]), "spines": 2},
            {"topology": "torus"},
            {"topology": "ring"},
        ]
    )
    if "spines" in network:
        network["oversubscription"] = oversubscription
    if network["topology"] == "leaf-spine" and choose([False, False, True]):
        network["degraded"] = [{"link": ["switch 0", nodes + network["leaves"]], "factor": 0.5}]
    network |= {
        "link": "infiniband-ndr",
        "bandwidth": choose(["25 Gbit/s", "100 Gbit/s", "400 Gbit/s"]),
        "nics_per_node": per_node,
        "multipath": choose(["split", "split", "hashed"]),
        "hop_latency": choose(["0 s", "0 s", "500 ns"]),
    }
    cross_traffic = [{"from": 0, "to": nodes - 1, "rate": "20 Gbit/s"}]
    return Plan.model_validate(
        {
            "model": model,
            "batch": {"global": data * pipeline * choose([1, 2]), "micro": 1},
            "parallelism": {
                "tensor": tensor,
                "sequence": tensor > 1,
                "pipeline": pipeline,
                "expert": expert,
                "zero": choose([0, 1, 1, 3]) if pipeline == 1 else choose([0, 1]),
                "overlap_sends": pipeline > 1 and choose([False, True]),
            },
            "cluster": {
                "device": "h100-sxm5-80gb",
                "nodes": nodes,
                "gpus_per_node": per_node,
                "network": network,
                "background": choose([[], [], [], cross_traffic]),
            },
        }
    )


def irregular_plan(seed: int) -> Plan:
    """Build a network-bound plan with wide rounds on a graph whose links are loaded unequally.

    Its messages contend: pushes with pulls, the collectives of stages and experts with each other,
    and any of them with cross traffic.
    """
    choose = random.Random(seed).choice
    nodes, per_node = choose([(8, 2), (8, 4), (12, 1), (12, 2), (16, 1), (16, 1), (16, 2)])
    model = {"family": "llama", "layers": 2, "hidden": 1024, "heads": 16, "feed_forward": 4096}
    model |= {"vocabulary": 8192, "sequence_length": choose([512, 2048])}
    world, parallelism, synchronization = nodes * per_node, {}, {}
    match choose(["servers", "servers", "experts", "algorithm", "algorithm"]):
        case "servers":
            synchronization = {"scheme": "parameter-server", "servers": choose([nodes, nodes, 8])}
            parallelism = {"pipeline": choose([1, 1, 2])}
        case "experts":
            parallelism = {"expert": choose([world, world // 2]), "zero": choose([0, 1])}
            model |= {"experts": world, "top_k": 2, "feed_forward": 1024}
        case _:
            algorithm = choose(["auto", "sharded-servers", "torus-2d", "double-binary-tree"])
            synchronization = {"algorithm": algorithm, "ring_order": choose(["auto", "rank"])}
            parallelism = {"pipeline": choose([1, 2])}
    network = {
        "topology": choose(["random", "random", "wheel", "ring", "mesh"]),
        "link": choose(["ethernet-10", "ethernet-100", "infiniband-edr"]),
        "hop_latency": choose(["0 s", "0 s", "1 us"]),
        "multipath": choose(["split", "split", "one"]),
    }
    cross_traffic = [{"from": 0, "to": nodes // 2, "rate": "4 Gbit/s"}]
    cluster = {"device": "a100-sxm4-80gb", "nodes": nodes, "gpus_per_node": per_node}
    cluster |= {"network": network, "background": choose([[], [], cross_traffic])}
    return Plan.model_validate(
        {
            "model": model,
            "batch": {"global": world, "micro": 1},
            "parallelism": parallelism,
            "synchronization": synchronization,
            "cluster": cluster,
        }
    )


class ApproximationErrors(NamedTuple):
    """Relative step-time errors against the per-message simulation.

    Fields:
        is_reported: Whether the default simulation reports an approximation.
        one_flow: With each collective as one flow, as for many messages.
        merged: With identical layers merged too, as for many collectives.
        uncontended: The analytical engine's, which shows how much contention matters.
    """

    default: float
    is_reported: bool
    one_flow: float
    merged: float
    uncontended: float


def measure_approximation_errors(plan: Plan) -> ApproximationErrors:
    """Return each network approximation's step-time error on a plan."""
    default = simulate(plan)
    is_reported = bool(default.to_json()["network"]["approximate"])
    with patch.object(workload_routing, "MAX_EVENTS", 0):
        one_flow = simulate(plan)
        with patch.object(workload_routing, "MAX_CALLS", 0):
            merged = simulate(plan)
    exact = simulate(plan, is_expanded=True).step_time_s
    results = (default, one_flow, merged, simulate(plan, engine="analytical"))
    default_error, *other_errors = (result.step_time_s / exact - 1 for result in results)
    return ApproximationErrors(default_error, is_reported, *other_errors)
