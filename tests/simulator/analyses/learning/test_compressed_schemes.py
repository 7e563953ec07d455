"""Compressed scheme functions follow their published recursions, and a published claim."""

from functools import partial

import numpy as np
import pytest

from rehearsal import learn, load_example
from rehearsal.simulator.prediction.resolve import resolve_plan
from rehearsal.simulator.prediction.workers.scheme_recording import record_scheme
from rehearsal.simulator.primitives.scheme_functions.execution import Execution
from tests.samples.published_schemes import choco_sgd, distributed_lion, motef
from tests.samples.scheme_functions import compressed_sgd

PLAN = load_example("scaling-gpt-1.3b").replace(optimizer="sgd")


def test_top_k_needs_error_feedback():
    """Stich et al., arXiv:1809.07599, abstract and section 1.1.

    Keeping very few coordinates works only with error feedback, and then at the rate of SGD.
    """
    schemes = [compressed_sgd, partial(compressed_sgd, feedback=False), "all-reduce"]
    found = learn(PLAN, schemes=schemes, rates=[0.3, 1, 3, 10])
    feedback, without, dense = found.rows
    assert not without["is_largest_rate"]
    assert without["updates_to_target"] is None
    assert feedback["final_loss"] < found.target < without["final_loss"]
    assert feedback["updates_to_target"] < 1.5 * dense["updates_to_target"]


def top_k(rows, share):
    """Keep the largest magnitudes of each row. Use sizes that make the count a whole number."""
    count = max(1, round(share * rows.shape[1]))
    order = np.argsort(-np.abs(rows), axis=1)
    kept = rows.copy()
    np.put_along_axis(kept, order[:, count:], 0, axis=1)
    return kept


def reference_choco_sgd(x0, gradients, mixing, lr, num_rounds):
    gamma, share = 0.2, 0.1
    laplacian = np.eye(len(x0)) - mixing
    x = x0
    public = np.zeros_like(x0)
    for _ in range(num_rounds):
        x = x - lr * gradients(x) - gamma * laplacian @ public
        public = public + top_k(x - public, share)
    return x


def reference_motef(x0, gradients, mixing, lr, num_rounds):
    gamma, weight, share = 0.2, 0.9, 0.1
    laplacian = np.eye(len(x0)) - mixing
    x = x0
    h = g = m = v = np.zeros_like(x0)
    for _ in range(num_rounds):
        x = x - gamma * laplacian @ h - lr * v
        h = h + top_k(x - h, share)
        next_m = (1 - weight) * m + weight * gradients(x)
        v = v - gamma * laplacian @ g + next_m - m
        g = g + top_k(v - g, share)
        m = next_m
    return x


def reference_distributed_lion(x0, gradients, _mixing, lr, num_rounds):
    """As in the authors' code, zeros and tied votes count as negative."""
    beta1, beta2 = 0.9, 0.99
    x = x0
    m = np.zeros_like(x0)
    for _ in range(num_rounds):
        g = gradients(x)
        votes = beta1 * m + (1 - beta1) * g > 0
        x = x - lr * np.where(votes.mean(axis=0) > 0.5, 1, -1)
        m = beta2 * m + (1 - beta2) * g
    return x


class QuadraticReplica:
    """A worker whose loss is half the squared distance to its own optimum."""

    lr = 0.1

    def __init__(self, start, optimum):
        self.data = start
        self.optimum = optimum

    def read(self):
        return self.data

    def write(self, data):
        self.data = data

    def compute(self, request):
        gradient = self.data - self.optimum
        if request and request.kind == "gradient":
            request.data = gradient
        elif request:
            self.data = self.data - self.lr * gradient


@pytest.mark.parametrize(
    ("function", "reference"),
    [
        (choco_sgd, reference_choco_sgd),
        (motef, reference_motef),
        (distributed_lion, reference_distributed_lion),
    ],
)
def test_function_equals_its_recursion_in_matrix_form(function, reference):
    start, optima = np.random.default_rng(0).normal(size=(2, 8, 40))
    replicas = [*map(QuadraticReplica, start, optima)]
    program = record_scheme(resolve_plan(PLAN.replace(scheme=function)), 0).program
    execution = Execution(
        program, replicas, lambda rank, each: replicas[rank].compute(each.compute)
    )
    for _ in range(15):
        execution.run_round()
    ring = sum(np.roll(np.eye(8), shift, 0) for shift in (-1, 0, 1)) / 3
    expected = reference(start, lambda x: x - optima, ring, QuadraticReplica.lr, 15)
    np.testing.assert_allclose([each.data for each in replicas], expected, atol=1e-12)
