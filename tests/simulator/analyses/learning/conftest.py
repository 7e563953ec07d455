"""Fixtures that train a small problem under any synchronization scheme."""

import pytest

from rehearsal import Plan
from rehearsal.simulator.analyses.learning import learn
from rehearsal.simulator.analyses.learning.training_task import Hyperparameters

PLAN = {
    "model": {"name": "lenet-5"},
    "batch": {"global": 64},
    "training": {"precision": "fp32", "optimizer": "sgd"},
    "cluster": {"device": "k80", "nodes": 4, "network": {"link": "ethernet-1"}},
}
DEFAULT_HYPERPARAMETERS = Hyperparameters()


@pytest.fixture
def make_plan():
    """Build a plan; keywords are synchronization keys, or `a__b` for the key `a.b`."""

    def build(scheme, **changes):
        overrides = {
            key.replace("__", ".") if "__" in key else f"synchronization.{key}": value
            for key, value in changes.items()
        }
        return Plan.from_mapping({**PLAN, "synchronization": {"scheme": scheme}}, overrides)

    return build


@pytest.fixture
def train(make_plan):
    """Train at one learning rate and return the loss curve."""

    def train_scheme(
        scheme,
        lr=0.5,
        *,
        problem="quadratic",
        batches=100,
        hyperparameters=DEFAULT_HYPERPARAMETERS,
        **changes,
    ):
        plan = make_plan(scheme, **changes)
        result = learn(plan, problem=problem, rates=[lr], others=hyperparameters, batches=batches)
        return result.plans[0].curve

    return train_scheme
