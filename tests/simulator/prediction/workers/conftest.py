"""Fixtures that simulate a small plan under a given synchronization scheme."""

import pytest

from rehearsal import Plan, simulate
from rehearsal.simulator.prediction.workers.context import SimulationContext


@pytest.fixture
def simulate_scheme():
    """Return a function that simulates ResNet-50 on 8 nodes under a synchronization scheme.

    Its keyword arguments override plan keys, with `__` in place of `.`.
    """

    def simulate_with(scheme, **changes):
        plan = Plan.from_mapping(
            {
                "model": {"name": "resnet50"},
                "batch": {"global": 256, "micro": 32},
                "training": {"precision": "fp32", "optimizer": "sgd"},
                "synchronization": {"scheme": scheme},
                "cluster": {"device": "k80", "nodes": 8, "network": {"link": "infiniband-hdr"}},
            },
            {key.replace("__", "."): value for key, value in changes.items()},
        )
        return simulate(plan)

    return simulate_with


@pytest.fixture
def simulate_with_step_times(simulate_scheme, monkeypatch):
    """Return a function that simulates workers with scripted step times.

    The model is tiny and the network fast, so communication time is negligible.
    """

    def simulate_with(scheme, time_generators, **changes):
        """Simulate `scheme` with one step-time generator function per worker."""
        monkeypatch.setattr(
            SimulationContext,
            "iter_step_times",
            lambda _, worker_index: time_generators[worker_index](),
        )
        num_workers = len(time_generators)
        tiny_model = {
            "model": {"family": "mlp", "widths": [8, 8]},
            "cluster__nodes": num_workers,
            "batch__global": 32 * num_workers,
            "cluster__network__bandwidth": "1 TB/s",
            "cluster__network__latency": "0 s",
        }
        return simulate_scheme(scheme, **tiny_model | changes)

    return simulate_with
