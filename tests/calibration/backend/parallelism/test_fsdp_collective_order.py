"""FSDP2 issues the simulator's collectives in the simulator's order."""

from functools import partial
from itertools import pairwise
from unittest import mock

import pytest

from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.prediction.freeze import freeze_plan
from rehearsal.simulator.prediction.step.job import build_job

pytest.importorskip("torch.distributed.fsdp")

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard

WIDTHS = (16, 16, 16, 16, 32)
NUM_MICROBATCHES, MICROBATCH_SIZE = 2, 4
PATTERN_BY_FUNCTION = {
    "all_gather_single": "all-gather",
    "reduce_scatter_single": "reduce-scatter",
    "all_reduce": "all-reduce",
}


def predicted_collectives(world_size, parallelism):
    """Return the predicted `(pattern, bytes)` of parameter and gradient messages."""
    plan = Plan.from_mapping(
        {
            "model": {"family": "mlp", "widths": list(WIDTHS)},
            "batch": {
                "global": world_size * NUM_MICROBATCHES * MICROBATCH_SIZE,
                "micro": MICROBATCH_SIZE,
            },
            "parallelism": {"zero": 3, **parallelism},
            "training": {"precision": "bf16", "gradient_precision": "fp32"},
            "cluster": {
                "device": "a100-sxm4-80gb",
                "nodes": 1,
                "gpus_per_node": world_size,
                "fabric": "nvlink-3",
            },
        }
    )
    return [
        (message.pattern, message.num_bytes)
        for op in build_job(freeze_plan(plan)).workload.ops
        if op.stream in {"gather", "reduce", "data"}
        for message in op.sequence.items
    ]


def shard_and_train(parallelism, rank_context):
    """Train an MLP for one step, and return the `(pattern, bytes)` of this rank's collectives."""
    world_size, shard_size = rank_context.world_size, parallelism["shard"]
    mesh_shape = (
        (world_size // shard_size, shard_size) if shard_size < world_size else (world_size,)
    )
    mesh = init_device_mesh(
        "cpu", mesh_shape, mesh_dim_names=("copies", "shard")[-len(mesh_shape) :]
    )
    layer_shapes = pairwise(WIDTHS)
    layers = [nn.Sequential(nn.Linear(*size), nn.ReLU()) for size in layer_shapes]
    model = nn.Sequential(*layers)
    policy = MixedPrecisionPolicy(torch.bfloat16, torch.float32)
    rule_by_layer = {rule["match"]: rule for rule in parallelism["layers"]}
    unsharded = set()
    for layer_number, layer in enumerate(model, 1):
        rule = rule_by_layer.get(f"fc{layer_number}", {})
        if rule.get("zero") == 0:
            unsharded |= set(layer.bfloat16().parameters())
            continue
        # As in torchtitan, the last unit stays gathered: its backward comes next.
        stays_gathered = layer is model[-1] or not rule.get("reshard", parallelism["reshard"])
        fully_shard(layer, mesh=mesh, mp_policy=policy, reshard_after_forward=not stays_gathered)
    fully_shard(model, mesh=mesh, mp_policy=policy, ignored_params=unsharded)
    calls = []
    logged_functions = {
        name: with_call_logging(name, getattr(dist, name), calls) for name in PATTERN_BY_FUNCTION
    }
    with mock.patch.multiple(dist, **logged_functions):
        for _ in range(NUM_MICROBATCHES):
            model(torch.randn(MICROBATCH_SIZE, WIDTHS[0])).float().sum().backward()
    return [(PATTERN_BY_FUNCTION[name], size) for name, size in calls]


def with_call_logging(name, collective, calls):
    """Wrap a collective to log the bytes of its largest tensor."""

    def logged_collective(*args, **kwargs):
        tensors = [argument for argument in (*args, *kwargs.values()) if torch.is_tensor(argument)]
        calls.append((name, max(tensor.nbytes for tensor in tensors)))
        return collective(*args, **kwargs)

    return logged_collective


@pytest.mark.parametrize(
    ("world_size", "shard_size", "reshard", "rules"),
    [
        (2, 2, True, []),
        (2, 2, False, []),
        (4, 2, True, []),
        (2, 2, True, [{"match": "fc2", "reshard": False}]),
        (2, 2, False, [{"match": "fc1", "reshard": True}]),
        (2, 2, True, [{"match": "fc2", "zero": 0}, {"match": "fc3", "zero": 0}]),
    ],
)
def test_fsdp_issues_the_predicted_collectives_in_order(
    worlds, world_size, shard_size, reshard, rules
):
    """The all-reduces of unsharded layers are not compared, as FSDP leaves them to callers."""
    parallelism = {"shard": shard_size, "reshard": reshard, "layers": rules}
    actual, *_ = worlds.run(partial(shard_and_train, parallelism), world_size)
    expected = predicted_collectives(world_size, parallelism)
    is_hsdp = shard_size < world_size
    assert actual == [
        collective for collective in expected if is_hsdp or collective[0] != "all-reduce"
    ]
