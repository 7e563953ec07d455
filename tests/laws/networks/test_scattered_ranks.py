"""A library's ring follows the ranks wherever they are placed, and SHARP finds its own tree."""

import pytest

from rehearsal import simulate
from tests.oracles.simulator_access import load_short_keys

JOB = {"model.name": "gpt2-large", "batch.global": 32, "batch.micro": 1, "zero": 0}
JOB |= {"library": "deepspeed", "device": "a100", "nodes": 32, "gpus_per_node": 1}
JOB |= {"network.link": "roce-10", "topology": "leaf-spine", "leaves": 4, "hosts_per_leaf": 8}
JOB |= {"spines": 4, "oversubscription": 4, "network.placement": "rank"}
SCATTERED = {"network.placement": [node % 4 * 8 + node // 4 for node in range(32)]}


def step_time(keys):
    return simulate(load_short_keys(JOB | keys)).step_time_s


def test_eight_flows_share_uplinks_that_carry_two():
    time = step_time(SCATTERED)
    assert time == pytest.approx(4 * step_time({}), rel=0.05)
    assert time == step_time(SCATTERED | {"ring_order": "rank"})


def test_own_sends_can_still_follow_the_leaves():
    assert step_time(SCATTERED | {"algorithm": "fastest"}) == pytest.approx(step_time({}))


def test_the_order_of_nodes_also_holds_with_a_graph_inside_each():
    keys = {"gpus_per_node": 2, "batch.global": 64, "cluster.node.topology": "switch"}
    assert step_time(keys | SCATTERED) == pytest.approx(4 * step_time(keys), rel=0.05)


@pytest.mark.parametrize("multipath", ["split", "hashed"])
@pytest.mark.parametrize("gpus", [1, 2])
def test_sharp_takes_one_path_by_itself(multipath, gpus):
    keys = {"algorithm": "in-network", "gpus_per_node": gpus, "batch.global": 32 * gpus}
    single_path = step_time(keys | {"multipath": "one"})
    assert step_time(keys | {"multipath": multipath}) == pytest.approx(single_path)
