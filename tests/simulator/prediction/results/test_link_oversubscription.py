"""Detection of links that the analytical engine oversubscribes."""

import numpy as np
import pytest

from rehearsal.simulator.api import simulate
from rehearsal.simulator.output.reporting.network import (
    _measure_oversubscription,
    find_oversubscribed_link,
)
from rehearsal.simulator.output.reporting.report import text_report
from tests.samples.small_plans import make_networked_plan

LARGE_MODEL = {"hidden": 512, "length": 128}


def test_link_is_oversubscribed_while_concurrent_message_rates_sum_above_one():
    start, end = np.array([0.0, 2.0, 5.0]), np.array([4.0, 6.0, 7.0])
    # 0.7 + 0.7 from 2 to 4, 0.7 + 0.2 from 5 to 6.
    assert _measure_oversubscription(start, end, np.array([0.7, 0.7, 0.2])) == (1.4, 2.0)
    assert _measure_oversubscription(start, end, np.array([0.7, 0.3, 0.7])) == (0.0, 0.0)


def test_back_to_back_messages_do_not_oversubscribe():
    start, end = np.array([0.0, 1.0]), np.array([1.0, 2.0])
    assert _measure_oversubscription(start, end, np.ones(2)) == (0.0, 0.0)


@pytest.mark.parametrize("layout", [{"data": 4}, {"pipeline": 4}], ids=str)
def test_analytical_and_event_step_times_are_equal_if_no_link_is_oversubscribed(layout):
    plan = make_networked_plan("star", **LARGE_MODEL, **layout)
    analytical = simulate(plan, engine="analytical")
    assert find_oversubscribed_link(analytical) is None
    assert simulate(plan).step_time_s == pytest.approx(analytical.step_time_s, rel=1e-9)


def test_analytical_report_names_the_oversubscribed_link_when_event_engine_is_slower():
    """A stage's pipeline sends and its gradients leave through the same NIC."""
    layout = {"pipeline": 4, "data": 2, "overlap": True, "microbatches": 2}
    plan = make_networked_plan("star", **LARGE_MODEL, **layout, bucket="40 kB", layers=8)
    analytical = simulate(plan, engine="analytical")
    link = find_oversubscribed_link(analytical)
    assert link is not None
    assert link.peak_demand > 1
    assert simulate(plan).step_time_s > 1.01 * analytical.step_time_s
    assert f"link {link.name} is oversubscribed" in text_report(analytical)
    assert "is oversubscribed" not in text_report(simulate(plan))
