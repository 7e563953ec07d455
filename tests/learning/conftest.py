"""A small plan whose workers learn, at the same time and rate under every scheme."""

import pytest

from rehearsal import Plan
from rehearsal.simulator.analyses.learning import Hyperparameters, learn

PLAN = {
    "model": {"name": "lenet-5"},
    "batch": {"global": 64},
    "training": {"precision": "fp32", "optimizer": "sgd"},
    "cluster": {"device": "k80", "nodes": 4, "network": {"link": "ethernet-1"}},
}
USUAL = Hyperparameters()


@pytest.fixture
def plan_of():
    """Plan of a scheme, with keys of its synchronisation or, as a__b, of others."""

    def plan(scheme, **changes):
        keys = {
            key.replace("__", ".") if "__" in key else f"synchronization.{key}": value
            for key, value in changes.items()
        }
        return Plan.from_mapping({**PLAN, "synchronization": {"scheme": scheme}}, keys)

    return plan


@pytest.fixture
def learnt(plan_of):
    """Curve of a plan at one rate."""

    def curve(scheme, rate=0.5, *, problem="quadratic", batches=100, others=USUAL, **changes):
        plan = plan_of(scheme, **changes)
        found = learn(plan, problem=problem, rates=[rate], others=others, batches=batches)
        return found.plans[0].curve

    return curve
