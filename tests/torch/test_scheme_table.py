"""Every row of the scheme table has timing, numerics and real execution."""

from contextlib import ExitStack
from functools import cache
from typing import get_args

import pytest

pytest.importorskip("torch.distributed")

from rehearsal import simulate
from rehearsal.calibration.studies import learning_curves
from rehearsal.calibration.studies.real_curves import real_curve
from rehearsal.calibration.torch_engine.apart.exchanges import AMONG_WORKERS, WITH_SERVERS
from rehearsal.calibration.torch_engine.apart.plans import as_processes
from rehearsal.calibration.torch_engine.parameter_servers.processes import num_processes
from rehearsal.calibration.torch_engine.processes.slots import slots
from rehearsal.calibration.torch_engine.processes.world import World
from rehearsal.simulator.analyses.learning.schemes.table import ALGORITHMS
from rehearsal.simulator.planning.tables.index import SynchronizationSection
from rehearsal.simulator.planning.tables.schemes import SPECS, Scheme, schemes_with
from rehearsal.simulator.prediction.runs.schemes.table import SCHEMES


def test_tables_have_the_same_schemes():
    assert list(SPECS) == list(get_args(Scheme))
    assert set(SCHEMES) == set(ALGORITHMS) == set(SPECS)
    relaxed = {name for name, spec in SPECS.items() if spec.is_relaxed}
    assert set(WITH_SERVERS) == {name for name in relaxed if SPECS[name].has_servers}
    assert set(WITH_SERVERS) | set(AMONG_WORKERS) == relaxed


def test_rows_name_keys_that_exist_and_leave_only_common_ones():
    fields = set(SynchronizationSection.model_fields)
    assert {key for spec in SPECS.values() for key in spec.keys} <= fields
    common = {key for key in fields if schemes_with(key) is None}
    assert common == {"scheme", "algorithm", "overlap", "bucket", "ring_order"}


@pytest.fixture(scope="module")
def worlds():
    """Processes by their number, shared by all schemes that need as many."""
    with ExitStack() as stack:
        yield cache(lambda size: stack.enter_context(World(slots(size))))


@pytest.mark.slow
@pytest.mark.parametrize("scheme", SPECS)
def test_every_scheme_is_timed_learns_and_runs(scheme, worlds):
    plan, steps = learning_curves.plan_of(scheme, step="5 ms"), 6
    assert simulate(plan).run.steps_per_s > 0
    problem = learning_curves.problem_of(plan, 0)
    curve, batches = learning_curves.simulated(plan, problem, 0, steps)
    plan = as_processes(plan)
    world = worlds(num_processes(plan))
    real = real_curve(plan, problem, batches, 0, steps, world)
    for points in (curve.points, real):
        assert points[-1].loss < points[0].loss
