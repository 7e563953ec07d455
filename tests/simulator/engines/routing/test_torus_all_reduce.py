"""All-reduce time on a torus is independent of the order of its dimensions."""

from itertools import permutations
from math import prod

import pytest

from rehearsal.simulator.api import simulate
from rehearsal.simulator.engines.routing.ring_planning import iter_grid_layouts
from rehearsal.simulator.prediction.freeze import freeze_plan
from rehearsal.simulator.prediction.step.job import build_job
from tests.conftest import disable_nccl_model
from tests.samples.small_plans import make_networked_plan

RTOL = 1e-9


def grid_plan(family, shape, algorithm="torus-2d"):
    """Build a plan whose DP group spans a grid of the given shape."""
    sizes = {"hidden": 256, "data": prod(shape), "network": {"shape": list(shape)}}
    sizes["link"] = "roce-10"  # whose cables the host can all fill
    return make_networked_plan(family, algorithm=algorithm, **sizes)


def dp_all_reduce(plan):
    """Return the data-parallel all-reduce and its traffic."""
    builder = build_job(freeze_plan(plan)).routed.builder
    (collective,) = [
        collective for collective in builder.traffic_by_collective if collective.axis == "data"
    ]
    return collective, builder.traffic_by_collective[collective]


@pytest.mark.parametrize("family", ["torus", "mesh"])
@pytest.mark.parametrize(
    ("shape", "rows"), [((4, 8), 4), ((2, 16), 2), ((3, 5), 3), ((2, 4, 4), 4), ((2, 3, 4), 4)]
)
def test_torus_2d_matches_the_closed_form_for_any_dimension_order(family, shape, rows):
    """2 (r + c - 2) α + 2 (n - 1) / n · S / b: no message waits for another's link."""
    num_ranks = prod(shape)
    with disable_nccl_model():
        for permuted in set(permutations(shape)):
            collective, traffic = dp_all_reduce(grid_plan(family, permuted))
            rate, hop_latency = traffic.bandwidth.max(), traffic.rounds[0].latency.min()
            steps = 2 * (rows + num_ranks // rows - 2)
            expected = (
                steps * hop_latency + 2 * (num_ranks - 1) / num_ranks * collective.bytes / rate
            )
            time = traffic.isolated_time() - traffic.base_latency
            assert time == pytest.approx(expected, rel=RTOL)


@pytest.mark.parametrize("shape", [(4, 8), (2, 3, 4)])
def test_multi_ring_is_equally_fast_for_any_torus_dimension_order(shape):
    with disable_nccl_model():
        ring_time, *times = [
            dp_all_reduce(grid_plan("torus", permuted, algorithm))[1].isolated_time()
            for algorithm, shapes in (("ring", [shape]), ("multi-ring", set(permutations(shape))))
            for permuted in shapes
        ]
    assert times == pytest.approx([times[0]] * len(times), rel=0.01)
    assert times[0] < ring_time / 2


def test_transposing_the_torus_keeps_the_step_time_in_every_simulation_mode():
    step_times = [
        simulate(grid_plan("torus", shape), **options).step_time_s
        for shape in ((3, 5), (5, 3))
        for options in ({"engine": "analytical"}, {}, {"is_expanded": True})
    ]
    assert step_times == pytest.approx([step_times[0]] * 6, rel=RTOL)


def test_2d_layouts_exist_only_for_groups_that_fill_a_rectangle_of_the_grid():
    every_other = (1, 3, 5, 7, 9, 11)  # two columns of 3 x 4 nodes
    tall, wide = iter_grid_layouts([every_other], (3, 4), 1, tuple)
    assert (wide.columns, wide.groups) == (2, (every_other,))
    assert (tall.columns, tall.groups) == (3, ((1, 5, 9, 3, 7, 11),))
    assert not list(iter_grid_layouts([(0, 1, 2, 3, 4, 5)], (3, 4), 1, tuple))
