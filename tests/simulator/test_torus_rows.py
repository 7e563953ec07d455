"""An all-reduce takes as long on a torus however its dimensions are ordered."""

from itertools import permutations
from math import prod

import pytest

from rehearsal.simulator.api import simulate
from rehearsal.simulator.engines.mapping.grids import grids
from rehearsal.simulator.prediction.step.job import prepare
from tests.conftest import only_links
from tests.laws.small_plans import networked

ROUNDING = 1e-9


def on_grid(family, shape, algorithm="torus-2d"):
    """A plan whose replicas sum along rows and columns of a grid."""
    sizes = {"hidden": 256, "data": prod(shape), "network": {"shape": list(shape)}}
    return networked(family, algorithm=algorithm, **sizes)


def summed(plan):
    """The all-reduce between replicas, and its traffic."""
    builder = prepare(plan).routed.builder
    (kind,) = [kind for kind in builder.chosen if kind.axis == "data"]
    return kind, builder.chosen[kind]


@pytest.mark.parametrize("family", ["torus", "mesh"])
@pytest.mark.parametrize(
    ("shape", "rows"), [((4, 8), 4), ((2, 16), 2), ((3, 5), 3), ((2, 4, 4), 4), ((2, 3, 4), 4)]
)
def test_a_turned_grid_takes_as_long_as_rings_between_neighbours(family, shape, rows):
    """2 (r + c - 2) α + 2 (n - 1) / n · S / b: no message waits for another's link."""
    ranks = prod(shape)
    with only_links():
        for turned in set(permutations(shape)):
            kind, traffic = summed(on_grid(family, turned))
            rate, hop = traffic.bandwidth.max(), traffic.rounds[0].latency.min()
            steps = 2 * (rows + ranks // rows - 2)
            expected = steps * hop + 2 * (ranks - 1) / ranks * kind.bytes / rate
            time = traffic.isolated_time() - traffic.start
            assert time == pytest.approx(expected, rel=ROUNDING)


@pytest.mark.parametrize("shape", [(4, 8), (2, 3, 4)])
def test_two_rings_at_once_take_as_long_on_a_turned_torus(shape):
    """Each has half of the bytes, and they share a link: as long as one ring."""
    with only_links():
        times = [
            summed(on_grid("torus", turned, algorithm))[1].isolated_time()
            for turned in set(permutations(shape))
            for algorithm in ("ring", "multi-ring")
        ]
    assert times == pytest.approx([times[0]] * len(times), rel=0.01)


def test_closed_form_events_and_messages_agree_on_a_turned_torus():
    answers = [
        simulate(on_grid("torus", shape), **how).step_time_s
        for shape in ((3, 5), (5, 3))
        for how in ({"engine": "analytical"}, {}, {"is_expanded": True})
    ]
    assert answers == pytest.approx([answers[0]] * 6, rel=ROUNDING)


def test_only_devices_that_fill_a_box_of_the_grid_have_rows_and_columns_in_it():
    every_other = (1, 3, 5, 7, 9, 11)  # of 3 x 4 nodes, two columns
    tall, wide = grids([every_other], (3, 4), 1, tuple)
    assert (wide.columns, wide.groups) == (2, (every_other,))
    assert (tall.columns, tall.groups) == (3, ((1, 5, 9, 3, 7, 11),))
    assert not list(grids([(0, 1, 2, 3, 4, 5)], (3, 4), 1, tuple))
