"""A GPU's short name stands for its SXM board, and the PCIe card is listed with its effect."""

import pytest

from rehearsal import Plan, simulate


def make_plan(**cluster):
    return Plan.from_mapping(
        {
            "model": {"name": "llama3-8b", "layers": 2, "sequence_length": 2048},
            "batch": {"global": 8, "micro": 1},
            "parallelism": {"zero": 3},
            "training": {"precision": "fp16"},
            "cluster": {"gpus_per_node": 4, **cluster},
        }
    )


def list_cards(plan):
    """Return the assumptions whose alternative is a PCIe card."""
    assumptions = simulate(plan).assumptions
    return [a for a in assumptions if any(w in str(a.alternative) for w in ("0-pcie-", "-nvl-"))]


@pytest.mark.parametrize(
    ("name", "card"),
    [
        ("a100", "a100-pcie-80gb"),
        ("h100", "h100-pcie-80gb"),
        ("h200", "h200-nvl-141gb"),
        ("v100", "v100-pcie-16gb"),
        ("p100", "p100-pcie-16gb"),
    ],
)
def test_short_name_may_mean_the_card(name, card):
    plan = make_plan(device=name)

    (assumption,) = list_cards(plan)

    assert assumption.alternative == {"cluster.device": card}
    assert assumption.time_ratio > 1.05
    assert assumption.step_time_s == simulate(plan.replace(assumption.alternative)).step_time_s


def test_smaller_memory_is_still_listed():
    alternatives = [each.alternative for each in simulate(make_plan(device="a100")).assumptions]

    assert {"cluster.device": "a100-sxm4-40gb"} in alternatives


@pytest.mark.parametrize("cluster", [{"gpus_per_node": 1}, {"fabric": "pcie-5-x16"}])
def test_card_is_listed_without_a_default_fabric(cluster):
    (assumption,) = list_cards(make_plan(device="h100", **cluster))

    assert assumption.alternative == {"cluster.device": "h100-pcie-80gb"}


@pytest.mark.parametrize(
    "cluster",
    [
        {"device": "a100-sxm4-80gb"},
        {"device": "a100", "fabric": "nvlink-3"},
        {"device": "b200"},
        {"device": "h100", "nodes": 2, "network": {"topology": "rail-optimized"}},
    ],
)
def test_settled_board_has_no_alternative(cluster):
    assert list_cards(make_plan(**cluster)) == []


def test_every_group_with_a_short_name_may_mean_the_card():
    plan = make_plan(groups=[{"device": name, "nodes": 1} for name in ("a100", "h100")])

    (assumption,) = list_cards(plan)

    devices = [group.device for group in plan.replace(assumption.alternative).cluster.groups]
    assert devices == ["a100-pcie-80gb", "h100-pcie-80gb"]


@pytest.mark.parametrize("gpus_per_node", [1, 4])
def test_card_keeps_the_default_network(gpus_per_node):
    plan = make_plan(device="h100", nodes=2, gpus_per_node=gpus_per_node)

    (assumption,) = list_cards(plan)

    networks = [each.cluster.network for each in (plan, plan.replace(assumption.alternative))]
    assert len({(network.link, network.nics_per_node) for network in networks}) == 1
