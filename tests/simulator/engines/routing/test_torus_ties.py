"""A torus's default routes are as good as shortest paths when all hosts have equal roles."""

import pytest

from rehearsal import simulate
from tests.simulator.small_graph_jobs import training_plan


def test_experts_on_a_torus_take_as_long_as_with_shortest_paths():
    experts = {"family": "llama", "experts": 16, "top_k": 4, "feed_forward": 1024, "expert": 16}
    changes = experts | {"sequence_length": 2048, "expert_imbalance": 1}
    default, shortest = (
        simulate(training_plan(changes, nodes=16, topology="torus", **routing)).step_time_s
        for routing in ({}, {"routing": "shortest"})
    )
    assert default == pytest.approx(shortest, rel=0.01)
