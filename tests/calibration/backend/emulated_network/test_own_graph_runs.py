"""A user's own graphs reach real ranks and emulated hosts."""

import networkx as nx
import pytest

pytest.importorskip("torch.distributed")

from rehearsal import Plan, validate
from tests.calibration.backend.timed.timed_plans import make_plan_mapping, needs_emulation


@needs_emulation
def test_ranks_gossip_along_a_lambdas_graph_on_a_networkx_topology():
    cables = nx.Graph([("a", "b"), ("b", "c", {"bandwidth": "50 Mbit/s"}), ("c", "d")])
    plan = Plan(
        make_plan_mapping(cables, hosts=4),
        scheme="gossip",
        neighbors=lambda n: nx.star_graph(n - 1),
    )
    result = validate(plan, network="emulated", compute="timed", steps=2)
    assert result.to_json()["ledger_equal"] is True
