"""How parameter reads, pushes and averages change the model under each update rule."""

import numpy as np
import pytest

from rehearsal.simulator.analyses.learning.batch_sampler import BatchSampler
from rehearsal.simulator.analyses.learning.learn import learn, record_history
from rehearsal.simulator.analyses.learning.optimizers import lbfgs
from rehearsal.simulator.analyses.learning.problems.digits_mlp import Digits
from rehearsal.simulator.analyses.learning.problems.noisy_quadratic import Quadratic
from rehearsal.simulator.analyses.learning.problems.registry import PROBLEMS
from rehearsal.simulator.analyses.learning.replay import replay
from rehearsal.simulator.analyses.learning.schemes.registry import ALGORITHMS
from rehearsal.simulator.analyses.learning.training_task import Hyperparameters, TrainingTask
from rehearsal.simulator.prediction.workers.parameter_history import (
    ParameterEvent,
    ParameterHistory,
)
from tests.simulator.analyses.learning.conftest import DEFAULT_HYPERPARAMETERS


@pytest.fixture
def make_algorithm(make_plan):
    """Return a builder of a scheme's update rule (learning rate 0) and its simulated events."""

    def build(scheme, hyperparameters=DEFAULT_HYPERPARAMETERS, **changes):
        run_config = record_history(make_plan(scheme, **changes), num_batches=8, seed=0)
        problem = Quadratic(0)
        sampler = BatchSampler(problem.samples, 64, run_config.workers.num_workers, 0)
        task = TrainingTask(run_config, problem, sampler, 0.0, hyperparameters)
        return ALGORITHMS[scheme](task), run_config.history.events

    return build


def test_easgd_exchange_conserves_the_sum_of_worker_and_centre_parameters(make_algorithm):
    elastic, _ = make_algorithm("elastic-averaging")
    model = elastic.models[2]
    model.parameters = model.parameters + 8.0
    before = model.parameters + elastic.centre
    for event_type in ("pull", "mix", "add"):
        elastic.handle_event(ParameterEvent(0.0, event_type, 2, 0))
    assert model.parameters + elastic.centre == pytest.approx(before)
    assert elastic.centre == pytest.approx(1 + 8 * 0.9 / 4)


@pytest.mark.parametrize(("alpha", "worker", "centre"), [(0.0, 9.0, 1.0), (1.0, 1.0, 9.0)])
def test_easgd_moving_rate_zero_keeps_and_one_swaps_worker_and_centre_parameters(
    make_algorithm, alpha, worker, centre
):
    elastic, _ = make_algorithm("elastic-averaging", Hyperparameters(elastic=4 * alpha))
    model = elastic.models[2]
    model.parameters = model.parameters + 8.0
    for event_type in ("pull", "mix", "add"):
        elastic.handle_event(ParameterEvent(0.0, event_type, 2, 0))
    assert model.parameters == pytest.approx(worker)
    assert elastic.centre == pytest.approx(centre)


def test_gossip_on_an_exponential_graph_reaches_consensus_in_log_p_steps(make_algorithm):
    changes = {"exchange": "sgp", "neighbors": "exponential", "cluster__nodes": 8}
    gossip, events = make_algorithm("gossip", **changes)
    gossip.push_sum_states = [
        state * [*[worker] * 32, 1] for worker, state in enumerate(gossip.push_sum_states)
    ]
    for event in events:
        gossip.handle_event(event)
        if gossip.num_updates == 3:
            break
    assert np.array(gossip.push_sum_states)[:, :-1] == pytest.approx(3.5)


def test_push_sum_gossip_conserves_total_weight_and_mean_on_an_irregular_graph(make_algorithm):
    changes = {"exchange": "sgp", "neighbors": "wheel", "cluster__nodes": 8}
    gossip, events = make_algorithm("gossip", **changes)
    gossip.push_sum_states = [
        state * [*[worker] * 32, 1] for worker, state in enumerate(gossip.push_sum_states)
    ]
    weights = set()
    for event in events:
        gossip.handle_event(event)
        weights |= {state[-1] for state in gossip.push_sum_states}
    assert len(weights) > 1
    in_flight = [state for state, _ in gossip._in_flight.values()]
    total = sum([*gossip.push_sum_states, *in_flight])
    assert total[-1] == pytest.approx(8)
    assert gossip.shared_parameters == pytest.approx(3.5)


def test_ad_psgd_exchange_sets_both_workers_to_their_mean_parameters(make_algorithm):
    ad_psgd, _ = make_algorithm("gossip", exchange="ad-psgd")
    ad_psgd.models[1].parameters = ad_psgd.models[1].parameters + 2.0
    ad_psgd.handle_event(ParameterEvent(0.0, "swap", 1, 0, target=2))
    for worker, mean in enumerate([1.0, 2.0, 2.0, 1.0]):
        assert ad_psgd.models[worker].parameters == pytest.approx(mean)


def test_stale_gradient_uses_the_parameters_that_its_worker_pulled(make_algorithm):
    server, _ = make_algorithm("asynchronous")
    task = server._task
    task.problem.gradient = lambda parameters, _: 1.0 * parameters
    server._optimizer = lambda gradient: gradient / 2
    for worker in (0, 1):
        server.handle_event(ParameterEvent(0.0, "pull", worker, 0))
    for worker in (0, 1):
        server.handle_event(ParameterEvent(1.0, "add", worker, 1))
    assert server.shared_parameters == pytest.approx(0.0)  # 1 - 1/2 - 1/2, and not 1/4


def test_lbfgs_converges_on_an_ill_conditioned_quadratic():
    curvature, parameters = np.geomspace(0.01, 1.0, 8), np.ones(8)
    step = lbfgs(1.0, history_size=10)
    for _ in range(30):
        parameters = parameters - step(curvature * parameters)
    assert np.abs(parameters).max() < 1e-4  # gradient descent would reach 0.99 ** 30


def test_overlapped_gossip_applies_the_gradient_of_the_sent_parameters(make_algorithm):
    """Averaging gives x / 2 + peer / 2 and the SGD step subtracts x / 2, leaving peer / 2."""
    changes = {"exchange": "sgp", "neighbors": "ring", "prefetch": 1}
    gossip, events = make_algorithm("gossip", **changes)
    for model in gossip._models:
        problem = model._task.problem
        problem.gradient = problem.gradients = lambda parameters, _: 1.0 * parameters
        model._optimizer = lambda gradient: gradient / 2
    gossip.push_sum_states = [
        state * [*[worker] * 32, 1] for worker, state in enumerate(gossip.push_sum_states)
    ]
    mixed_by_worker = {}
    for event in events:
        gossip.handle_event(event)
        if event.kind == "mix":
            mixed_by_worker.setdefault(event.worker, gossip.push_sum_states[event.worker][0])
    assert [mixed_by_worker[worker] for worker in range(4)] == pytest.approx([1.5, 0.0, 0.5, 1.0])


def test_ad_psgd_keeps_updates_made_during_an_exchange(make_algorithm):
    ad_psgd, _ = make_algorithm("gossip", exchange="ad-psgd")
    first, second = ad_psgd.models[:2]
    second.parameters = second.parameters + 2.0
    for worker in (0, 1):
        ad_psgd.handle_event(ParameterEvent(0.0, "show", worker, 0))
    first.parameters = first.parameters + 10.0
    ad_psgd.handle_event(ParameterEvent(1.0, "swap", 1, 0, target=0))
    assert first.parameters == pytest.approx(12.0)
    assert second.parameters == pytest.approx(2.0)


FAST_LINK = "infiniband-edr"
CPU_SERVERS = {"dedicated_servers": True, "servers": 3, "server_device": "xeon-e5-2670"}
JITTER_AND_ADAM = {"cluster__jitter": 0.3, "training__optimizer": "adam"}


@pytest.mark.parametrize(
    ("scheme", "changes"),
    [
        *((name, {}) for name in ("all-reduce", "backup-workers", "downpour")),
        ("downpour", {"n_push": 2, "n_fetch": 3}),
        ("stale-synchronous", {"bound": 2}),
        ("sandblaster", {"portions": 8, "n_push": 2, "batch__micro": 8}),
        ("project-adam", {"n_push": 2, **CPU_SERVERS}),
        ("elastic-averaging", {"period": 4, "prefetch": 2}),
        ("elastic-averaging", {"period": 4, "prefetch": 2, "centre": "neighbors"}),
        ("local-sgd", {"period": 2, "groups": 2, "global_period": 2}),
        ("diloco", {"period": 4, "fragments": 2, "overlap_steps": 1}),
        ("asynchronous-diloco", {"period": 3, "dynamic_steps": True}),
        ("gossip", {}),
        ("gossip", {"exchange": "sgp", "prefetch": 1}),
        ("gossip", {"exchange": "ad-psgd"}),
    ],
)
def test_batched_gradient_prefetching_gives_the_same_parameters_as_sequential_steps(
    make_plan, scheme, changes
):
    stack_sizes = []

    class StackedDigits(Digits):
        def gradients(self, parameters, samples):
            stack_sizes.append(len(samples))
            return self.gradient(parameters, samples)

    class UnstackedDigits(Digits):
        gradients = None

    run_config = record_history(
        make_plan(scheme, **changes, **JITTER_AND_ADAM), num_batches=12, seed=0
    )
    sampler = BatchSampler(Digits(0).samples, 64, run_config.steps_per_batch, 0)
    tasks = [
        TrainingTask(run_config, problem_class(0), sampler, 0.3, DEFAULT_HYPERPARAMETERS)
        for problem_class in (StackedDigits, UnstackedDigits)
    ]
    prefetched, sequential = (ALGORITHMS[scheme](task) for task in tasks)
    replay(run_config.history, prefetched, tasks[0])
    for event in run_config.history.events:
        sequential.handle_event(event)
    assert max(stack_sizes) > 2
    assert np.abs(sequential.shared_parameters - tasks[1].problem.start).max() > 0.01
    assert prefetched.shared_parameters == pytest.approx(sequential.shared_parameters, abs=1e-9)


@pytest.mark.parametrize("name", PROBLEMS)
def test_batched_gradients_equal_gradients_computed_one_by_one(name):
    problem, rng = PROBLEMS[name](0), np.random.default_rng(0)
    parameters = problem.start + rng.normal(0, 0.1, (3, len(problem.start)))
    samples = rng.integers(problem.samples, size=(3, 300))
    per_row = list(map(problem.gradient, parameters, samples))
    assert problem.gradients(parameters, samples) == pytest.approx(np.array(per_row))


def test_best_learning_rate_is_trained_to_the_end_whatever_the_order_of_rates(make_plan):
    plan, rates = make_plan("all-reduce"), [0.3, 1.0, 0.1]
    single, *sweeps = (
        learn(plan, problem="quadratic", rates=learning_rates, target=0.1, batches=60).plans[0]
        for learning_rates in ([1.0], rates, rates[::-1])
    )
    for result in sweeps:
        assert result.curve.points == single.curve.points
        stopped_curve = dict(result.lr_trials)[0.3]
        assert stopped_curve.points[-1].time == single.curve.reaches(0.1).time


@pytest.mark.parametrize(
    ("scheme", "changes"),
    [
        ("all-reduce", {}),
        ("downpour", {"n_push": 2, "n_fetch": 3, "cluster__network__link": FAST_LINK}),
        ("asynchronous", {"cluster__network__link": FAST_LINK}),
        ("stale-synchronous", {"bound": 0}),
        ("elastic-averaging", {"period": 2, "cluster__network__link": FAST_LINK}),
    ],
)
def test_extrapolated_parameter_events_equal_fully_simulated_ones(
    make_plan, monkeypatch, scheme, changes
):
    plan = make_plan(scheme, **changes)
    extrapolated = record_history(plan, num_batches=150, seed=0).history
    assert extrapolated._extrapolated[1] > 30
    monkeypatch.setattr(ParameterHistory, "extrapolate", lambda *_: None)
    simulated = record_history(plan, num_batches=150, seed=0).history
    assert [event[1:] for event in extrapolated.events] == [event[1:] for event in simulated.events]
    times = [event.time for event in simulated.events]
    assert [event.time for event in extrapolated.events] == pytest.approx(times)
