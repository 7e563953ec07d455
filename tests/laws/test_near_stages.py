"""Stages of a replica on neighbouring devices: who meets whom, and what that saves."""

import pytest

from rehearsal.simulator.api import simulate
from rehearsal.simulator.engines.mapping.mesh import Mesh
from rehearsal.simulator.primitives.mesh import Degrees
from rehearsal.simulator.primitives.workload import Message, Role
from tests.laws.small_plans import networked, plan

NEAR = {"parallelism.order": "tensor-pipeline-data"}
MESH = Mesh(Degrees(tensor=2, data=2, pipeline=2, has_near_stages=True))


@pytest.mark.parametrize(
    ("axis", "groups"),
    [
        ("tensor", [(0, 1), (4, 5)]),
        ("data", [(0, 4), (1, 5)]),
        ("pipeline", [(0, 2), (1, 3), (4, 6), (5, 7)]),
        ("model", [(0, 1, 2, 3), (4, 5, 6, 7)]),
    ],
)
def test_devices_are_numbered_by_replica(axis, groups):
    pattern = "send" if axis == "pipeline" else "all-reduce"
    sent = Message("a message", pattern, axis, 8.0, (0, 1))
    assert MESH.groups(sent, [Role(0, 0, 0, 4)]) == groups


@pytest.mark.parametrize("engine", ["analytical", "event"])
def test_many_sends_are_faster_within_a_node(engine):
    """Two nodes on slow Ethernet, each with one replica of four stages."""
    choices = {"hidden": 256, "length": 4096, "microbatches": 16}
    apart = plan(pipeline=4, data=2, per_node=4, **choices)
    apart = apart.replace({"cluster.network.link": "ethernet-10"})
    near = simulate(apart.replace(NEAR), engine=engine)
    assert near.step_time_s < simulate(apart, engine=engine).step_time_s


def test_both_engines_agree_on_it():
    near = plan(tensor=2, pipeline=2, data=4, per_node=4, microbatches=4).replace(NEAR)
    times = [simulate(near, engine=e).step_time_s for e in ("analytical", "event")]
    assert times[0] == pytest.approx(times[1], rel=1e-9)


def test_on_a_graph_neighbours_send_over_fewer_links():
    """Around a ring of hosts, a replica's two stages are one link apart, not four."""
    choices = {"pipeline": 2, "data": 4, "hidden": 2048, "microbatches": 16}
    apart = networked("ring", **choices)
    near = simulate(apart.replace(NEAR))
    assert near.breakdown.bubble_s < simulate(apart).breakdown.bubble_s
