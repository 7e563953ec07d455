"""Every synchronization scheme can be timed, simulated for convergence and really run."""

from contextlib import ExitStack
from functools import cache
from typing import get_args

import pytest

pytest.importorskip("torch.distributed")

from rehearsal import simulate
from rehearsal.calibration.backend.async_training.scheme_registry import (
    AVERAGING_SCHEMES,
    PEER_SCHEMES,
    SERVER_SCHEMES,
)
from rehearsal.calibration.backend.async_training.worker_plans import threads_as_processes
from rehearsal.calibration.backend.parameter_servers.process_layout import num_processes
from rehearsal.calibration.backend.processes.local_world import LocalWorld
from rehearsal.calibration.backend.processes.rank_placement import local_slots
from rehearsal.simulator.analyses.learning.schemes.registry import ALGORITHMS
from rehearsal.simulator.planning.sections.synchronization import SynchronizationSection
from rehearsal.simulator.planning.sections.synchronization_schemes import (
    SCHEME_KEYS,
    SCHEME_SPECS,
    Scheme,
)
from rehearsal.simulator.prediction.freeze import freeze_plan
from rehearsal.simulator.prediction.workers.schemes.scheme_registry import SCHEMES
from tools.studies import learning_curves
from tools.studies.real_loss_curves import measure_real_curve


def test_timing_convergence_and_torch_registries_list_the_same_synchronization_schemes():
    assert list(SCHEME_SPECS) == list(get_args(Scheme))
    assert set(SCHEMES) == set(ALGORITHMS) == {*SCHEME_SPECS, "function"}
    async_schemes = {name for name, spec in SCHEME_SPECS.items() if spec.has_independent_workers}
    assert set(SERVER_SCHEMES) == {name for name in async_schemes if SCHEME_SPECS[name].has_servers}
    assert {*SERVER_SCHEMES, *PEER_SCHEMES, *AVERAGING_SCHEMES} == async_schemes


def test_only_five_synchronization_keys_are_not_specific_to_a_scheme():
    section_keys = set(SynchronizationSection.model_fields)
    assert {key for spec in SCHEME_SPECS.values() for key in spec.keys} <= section_keys
    common_keys = {key for key in section_keys if key not in SCHEME_KEYS}
    assert common_keys == {"scheme", "algorithm", "overlap", "bucket", "ring_order"}


@pytest.fixture(scope="module")
def worlds():
    """A function that returns shared local rank processes for a given world size."""
    with ExitStack() as stack:
        yield cache(lambda world_size: stack.enter_context(LocalWorld(local_slots(world_size))))


@pytest.mark.parametrize("scheme", SCHEME_SPECS)
def test_every_scheme_simulates_and_reduces_the_loss_in_a_real_run(scheme, worlds):
    plan, steps = learning_curves.build_scheme_plan(scheme, step_time="5 ms"), 6
    assert simulate(plan).run.steps_per_s > 0
    problem = learning_curves.build_problem(plan, 0)
    curve, batches = learning_curves.simulate_curve(plan, problem, 0, steps)
    plan = threads_as_processes(freeze_plan(plan))
    world = worlds(num_processes(plan))
    real_points = measure_real_curve(plan, problem, batches, 0, steps, world)
    for points in (curve.points, real_points):
        assert points[-1].loss < points[0].loss
