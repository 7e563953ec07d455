"""An index in an override selects one table of an array of tables."""

import pytest

from rehearsal import Plan
from rehearsal.simulator.errors import PlanError
from rehearsal.simulator.planning.sections.section_registry import ARRAY_TABLES, table_keys
from rehearsal.simulator.planning.sections.short_keys import expand_key, is_plan_key
from rehearsal.simulator.planning.text.overrides import apply_overrides, to_overrides
from rehearsal.simulator.planning.variants import Variant

GROUPS = [{"gpu": "h100", "num_nodes": 2}, {"device": "a100", "nodes": 2, "price": 1.5}]
PLAN = Plan(model="gpt2-large", global_=96, micro=1, cluster={"groups": GROUPS})


@pytest.mark.parametrize("array", ARRAY_TABLES)
def test_index_changes_only_its_own_table_and_not_the_callers(array):
    name = table_keys(array)[0]
    original, _ = apply_overrides({}, to_overrides({array: [{name: 1}, {name: 2}]}))
    key = f"{array.rpartition('.')[2]}[1].{name}"
    assert is_plan_key(expand_key(key))
    changed, issues = apply_overrides(original, to_overrides([f"{key}=3"]))
    assert not issues
    assert changed == apply_overrides({}, to_overrides({array: [{name: 1}, {name: 3}]}))[0]
    assert changed != original


def test_group_can_shrink_to_no_nodes_or_be_removed():
    without = PLAN.replace({"cluster.groups[0].nodes": 0})
    assert (without.cluster.device, without.cluster.nodes) == ("a100", 2)
    assert PLAN.replace(["groups[0].nnodes=0"]) == without
    assert PLAN.replace({"groups[0]": None}).cluster.groups == without.cluster.groups[1:]
    assert PLAN.replace({"groups[1].price": None}).cluster.groups[1].price is None


@pytest.mark.parametrize(
    ("override", "message"),
    [
        ("groups[2].nodes=1", r"index 2 is out of range.* 2 \[\[cluster.groups\]\].* from 0 to 1"),
        ("groups[-1].nodes=1", "index -1 is out of range"),
        ("stragglers[0].slowdown=2", r"the plan has no \[\[cluster.stragglers\]\] table"),
        ("cluster.groups.nodes=1", r"write cluster.groups\[0\].nodes"),
        ("groups[1].nodse=1", "did you mean 'nodes'"),
    ],
)
def test_bad_index_or_key_gives_one_error(override, message):
    with pytest.raises(PlanError, match=message) as caught:
        PLAN.replace([override])
    assert len(caught.value.faults) == 1


def test_another_gpu_in_a_group_drops_its_price_in_a_variant():
    key = "cluster.groups[1].device"
    assert Variant({key: "h200"}).apply(PLAN).cluster.groups[1].price is None
    assert Variant({key: "a100"}).apply(PLAN).cluster.groups[1].price == 1.5


def test_short_key_balance_is_that_of_the_pipeline():
    assert expand_key("balance") == "parallelism.balance"
