"""Generated plans on several GPU types obey their laws."""

import pytest

from rehearsal.simulator.timing.node_costs import NodeCosts
from tests.oracles.mixed_laws import (
    RECURRENCE_RTOL,
    check_order,
    check_seed,
    check_unequal_groups,
    compare_with_recurrence,
)

REGRESSION_SEEDS = [12, 45, 148, 157, 159, 237, 287, 2064, 4144, 4156, 5026, 129043, 129188]


@pytest.mark.parametrize("seed", [*range(10), *REGRESSION_SEEDS])
def test_generated_mixed_plans_obey_the_laws(seed):
    assert check_seed(seed) == []


@pytest.mark.parametrize("seed", [*range(8), 36])
def test_no_result_depends_on_which_group_is_first(seed):
    assert check_order(seed) == []


@pytest.mark.parametrize("seed", range(12))
def test_groups_of_unequal_size_obey_the_laws(seed):
    assert check_unequal_groups(seed) == []


def test_the_recurrence_finds_stages_that_are_all_timed_on_the_slowest_gpu(monkeypatch):
    def list_all_kinds(costs, _sim_ranks):
        return tuple(costs.models), tuple(costs.models)

    monkeypatch.setattr(NodeCosts, "_find_op_kinds", list_all_kinds)

    assert max(map(compare_with_recurrence, range(4))) > 1 + RECURRENCE_RTOL
