"""The TP-PP-DP rank order, which puts a replica's stages on adjacent GPUs."""

import pytest

from rehearsal.simulator.api import simulate
from rehearsal.simulator.engines.routing.device_groups import PlacedMesh
from rehearsal.simulator.primitives.mesh import ParallelDims
from rehearsal.simulator.primitives.workload import Message, SimulatedRank
from tests.samples.small_plans import make_networked_plan, make_small_plan

PP_FIRST_ORDER = {"parallelism.order": "tensor-pipeline-data"}
MESH = PlacedMesh(ParallelDims(tensor=2, data=2, pipeline=2, is_pp_before_dp=True))


@pytest.mark.parametrize(
    ("axis", "groups"),
    [
        ("tensor", [(0, 1), (4, 5)]),
        ("data", [(0, 4), (1, 5)]),
        ("pipeline", [(0, 2), (1, 3), (4, 6), (5, 7)]),
        ("model", [(0, 1, 2, 3), (4, 5, 6, 7)]),
    ],
)
def test_tp_pp_dp_order_puts_each_replica_on_consecutive_gpus(axis, groups):
    pattern = "send" if axis == "pipeline" else "all-reduce"
    message = Message("a message", pattern, axis, 8.0, (0, 1))
    assert MESH.groups(message, [SimulatedRank(0, 0, 0, 4)]) == groups


@pytest.mark.parametrize("engine", ["analytical", "event"])
def test_pipeline_sends_are_faster_within_a_node(engine):
    """Two nodes on slow Ethernet, each with one replica of four stages."""
    options = {"hidden": 256, "length": 4096, "microbatches": 16}
    dp_first = make_small_plan(pipeline=4, data=2, per_node=4, **options)
    dp_first = dp_first.replace({"cluster.network.link": "ethernet-10"})
    pp_first = simulate(dp_first.replace(PP_FIRST_ORDER), engine=engine)
    assert pp_first.step_time_s < simulate(dp_first, engine=engine).step_time_s


def test_tp_pp_dp_order_gives_the_same_step_time_in_both_engines():
    pp_first = make_small_plan(tensor=2, pipeline=2, data=4, per_node=4, microbatches=4).replace(
        PP_FIRST_ORDER
    )
    step_times = [
        simulate(pp_first, engine=engine).step_time_s for engine in ("analytical", "event")
    ]
    assert step_times[0] == pytest.approx(step_times[1], rel=1e-9)


def test_tp_pp_dp_order_shrinks_the_pipeline_bubble_on_a_ring():
    """On a ring, a replica's two stages are one hop apart instead of four."""
    options = {"pipeline": 2, "data": 4, "hidden": 2048, "microbatches": 16}
    dp_first = make_networked_plan("ring", **options).replace(placement="rank")
    pp_first = simulate(dp_first.replace(PP_FIRST_ORDER))
    assert pp_first.breakdown.bubble_s < simulate(dp_first).breakdown.bubble_s
