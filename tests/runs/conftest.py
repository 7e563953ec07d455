"""A small plan whose workers do not wait for each other."""

import pytest

from rehearsal import Plan, simulate
from rehearsal.simulator.prediction.runs.setting import Setting


@pytest.fixture
def run():
    """Result of a plan on eight nodes, with some keys changed."""

    def result(scheme, **changes):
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

    return result


@pytest.fixture
def timed(run, monkeypatch):
    """Result of a plan whose workers' steps take given times.

    Parameters are few and the network is fast, so that exchanges take next to none.
    """

    def result(scheme, times, **changes):
        """Predict a scheme.

        Args:
            scheme: by name.
            times: what yields the times of a worker's steps, for each of them [s].
            changes: keys of the plan.
        """
        monkeypatch.setattr(Setting, "times", lambda _, number: times[number]())
        count = len(times)
        few = {
            "model": {"family": "mlp", "widths": [8, 8]},
            "cluster__nodes": count,
            "batch__global": 32 * count,
            "cluster__network__bandwidth": "1 TB/s",
            "cluster__network__latency": "0 s",
        }
        return run(scheme, **few | changes)

    return result
