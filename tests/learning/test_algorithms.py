"""What an event does to parameters, scheme by scheme, with no gradients in the way."""

import numpy as np
import pytest

from rehearsal.simulator.analyses.learning.batches import Batches
from rehearsal.simulator.analyses.learning.learn import learn, recorded
from rehearsal.simulator.analyses.learning.optimizers import lbfgs
from rehearsal.simulator.analyses.learning.problems.digits import Digits
from rehearsal.simulator.analyses.learning.problems.quadratic import Quadratic
from rehearsal.simulator.analyses.learning.problems.table import PROBLEMS
from rehearsal.simulator.analyses.learning.replay import replay
from rehearsal.simulator.analyses.learning.schemes.table import ALGORITHMS
from rehearsal.simulator.analyses.learning.task import Hyperparameters, Task
from rehearsal.simulator.prediction.runs.history import Happening, History
from tests.learning.conftest import USUAL


@pytest.fixture
def begun(plan_of):
    """Algorithm of a plan whose steps change nothing, and what happens in its run."""

    def begin(scheme, others=USUAL, **changes):
        setting = recorded(plan_of(scheme, **changes), batches=8, seed=0)
        problem = Quadratic(0)
        parts = Batches(problem.samples, 64, setting.workers.count, 0)
        task = Task(setting, problem, parts, 0.0, others)
        return ALGORITHMS[scheme](task), setting.history.happenings

    return begin


def test_an_elastic_exchange_keeps_the_sum_of_worker_and_centre(begun):
    elastic, _ = begun("elastic-averaging")
    model = elastic.models[2]
    model.parameters = model.parameters + 8.0
    before = model.parameters + elastic.centre
    for what in ("pull", "mix", "add"):
        elastic.happen(Happening(0.0, what, 2, 0))
    assert model.parameters + elastic.centre == pytest.approx(before)
    assert elastic.centre == pytest.approx(1 + 8 * 0.9 / 4)


@pytest.mark.parametrize(("alpha", "worker", "centre"), [(0.0, 9.0, 1.0), (1.0, 1.0, 9.0)])
def test_an_elastic_exchange_of_nothing_or_of_all(begun, alpha, worker, centre):
    elastic, _ = begun("elastic-averaging", Hyperparameters(elastic=4 * alpha))
    model = elastic.models[2]
    model.parameters = model.parameters + 8.0
    for what in ("pull", "mix", "add"):
        elastic.happen(Happening(0.0, what, 2, 0))
    assert model.parameters == pytest.approx(worker)
    assert elastic.centre == pytest.approx(centre)


def test_gossip_on_an_exponential_graph_agrees_after_log_p_steps(begun):
    changes = {"exchange": "sgp", "neighbors": "exponential", "cluster__nodes": 8}
    gossip, happenings = begun("gossip", **changes)
    gossip.held = [held * [*[number] * 32, 1] for number, held in enumerate(gossip.held)]
    for event in happenings:
        gossip.happen(event)
        if gossip.updates == 3:
            break
    assert np.array(gossip.held)[:, :-1] == pytest.approx(3.5)


def test_gossip_keeps_sums_where_some_receive_more_than_others(begun):
    changes = {"exchange": "sgp", "neighbors": "wheel", "cluster__nodes": 8}
    gossip, happenings = begun("gossip", **changes)
    gossip.held = [held * [*[number] * 32, 1] for number, held in enumerate(gossip.held)]
    weights = set()
    for event in happenings:
        gossip.happen(event)
        weights |= {held[-1] for held in gossip.held}
    assert len(weights) > 1
    on_their_way = [sent for sent, _ in gossip._sent.values()]
    total = sum([*gossip.held, *on_their_way])
    assert total[-1] == pytest.approx(8)
    assert gossip.shared == pytest.approx(3.5)


def test_a_swap_gives_both_their_mean(begun):
    beside, _ = begun("gossip", exchange="ad-psgd")
    beside.models[1].parameters = beside.models[1].parameters + 2.0
    beside.happen(Happening(0.0, "swap", 1, 0, other=2))
    for number, mean in enumerate([1.0, 2.0, 2.0, 1.0]):
        assert beside.models[number].parameters == pytest.approx(mean)


def test_a_stale_gradient_is_of_the_parameters_that_its_worker_had(begun):
    served, _ = begun("asynchronous")
    task = served._task
    task.problem.gradient = lambda parameters, _: 1.0 * parameters
    served._optimizer = lambda gradient: gradient / 2
    for number in (0, 1):
        served.happen(Happening(0.0, "pull", number, 0))
    for number in (0, 1):
        served.happen(Happening(1.0, "add", number, 1))
    assert served.shared == pytest.approx(0.0)  # 1 - 1/2 - 1/2, and not 1/4


def test_lbfgs_finds_the_curvature_of_a_quadratic():
    curvature, place = np.geomspace(0.01, 1.0, 8), np.ones(8)
    step = lbfgs(1.0, history=10)
    for _ in range(30):
        place = place - step(curvature * place)
    assert np.abs(place).max() < 1e-4  # plain steps: 0.99 ** 30


def test_gossip_beside_a_step_adds_the_gradient_of_what_was_sent(begun):
    """Half of x stays, half of another's comes, and x / 2 is the step: other / 2."""
    changes = {"exchange": "sgp", "neighbors": "ring", "prefetch": 1}
    gossip, happenings = begun("gossip", **changes)
    for model in gossip._models:
        problem = model._task.problem
        problem.gradient = problem.gradients = lambda parameters, _: 1.0 * parameters
        model._optimizer = lambda gradient: gradient / 2
    gossip.held = [held * [*[number] * 32, 1] for number, held in enumerate(gossip.held)]
    mixed = {}
    for event in happenings:
        gossip.happen(event)
        if event.what == "mix":
            mixed.setdefault(event.worker, gossip.held[event.worker][0])
    assert [mixed[worker] for worker in range(4)] == pytest.approx([1.5, 0.0, 0.5, 1.0])


def test_ad_psgd_keeps_updates_made_during_an_exchange(begun):
    beside, _ = begun("gossip", exchange="ad-psgd")
    first, second = beside.models[:2]
    second.parameters = second.parameters + 2.0
    for number in (0, 1):
        beside.happen(Happening(0.0, "show", number, 0))
    first.parameters = first.parameters + 10.0
    beside.happen(Happening(1.0, "swap", 1, 0, other=0))
    assert first.parameters == pytest.approx(12.0)
    assert second.parameters == pytest.approx(2.0)


FAST = "infiniband-edr"
CPU_SERVERS = {"dedicated_servers": True, "servers": 3, "server_device": "xeon-e5-2670"}
UNEVEN = {"cluster__jitter": 0.3, "training__optimizer": "adam"}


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
def test_prefetched_steps_equal_those_computed_one_by_one(plan_of, scheme, changes):
    stacks = []

    class Stacked(Digits):
        def gradients(self, parameters, samples):
            stacks.append(len(samples))
            return self.gradient(parameters, samples)

    class OneByOne(Digits):
        gradients = None

    setting = recorded(plan_of(scheme, **changes, **UNEVEN), batches=12, seed=0)
    parts = Batches(Digits(0).samples, 64, setting.steps_per_batch, 0)
    tasks = [Task(setting, kind(0), parts, 0.3, USUAL) for kind in (Stacked, OneByOne)]
    fast, slow = (ALGORITHMS[scheme](task) for task in tasks)
    replay(setting.history, fast, tasks[0])
    for event in setting.history.happenings:
        slow.happen(event)
    assert max(stacks) > 2
    assert np.abs(slow.shared - tasks[1].problem.start).max() > 0.01
    assert fast.shared == pytest.approx(slow.shared, abs=1e-9)


@pytest.mark.parametrize("name", PROBLEMS)
def test_a_stack_of_gradients_has_the_gradient_of_each_row(name):
    problem, rng = PROBLEMS[name](0), np.random.default_rng(0)
    parameters = problem.start + rng.normal(0, 0.1, (3, len(problem.start)))
    samples = rng.integers(problem.samples, size=(3, 300))
    each = list(map(problem.gradient, parameters, samples))
    assert problem.gradients(parameters, samples) == pytest.approx(np.array(each))


def test_the_best_rate_has_its_whole_curve_in_any_order_of_rates(plan_of):
    plan, rates = plan_of("all-reduce"), [0.3, 1.0, 0.1]
    alone, *raced = (
        learn(plan, problem="quadratic", rates=each, target=0.1, batches=60).plans[0]
        for each in ([1.0], rates, rates[::-1])
    )
    for found in raced:
        assert found.curve.points == alone.curve.points
        stopped = dict(found.others)[0.3]
        assert stopped.points[-1].time == alone.curve.reaches(0.1).time


@pytest.mark.parametrize(
    ("scheme", "changes"),
    [
        ("all-reduce", {}),
        ("downpour", {"n_push": 2, "n_fetch": 3, "cluster__network__link": FAST}),
        ("asynchronous", {"cluster__network__link": FAST}),
        ("stale-synchronous", {"bound": 0}),
    ],
)
def test_an_extrapolated_history_equals_the_simulated_one(plan_of, monkeypatch, scheme, changes):
    plan = plan_of(scheme, **changes)
    fast = recorded(plan, batches=150, seed=0).history
    assert fast._skipped[1] > 30
    monkeypatch.setattr(History, "extrapolate", lambda *_: None)
    slow = recorded(plan, batches=150, seed=0).history
    assert [each[1:] for each in fast.happenings] == [each[1:] for each in slow.happenings]
    times = [each.time for each in slow.happenings]
    assert [each.time for each in fast.happenings] == pytest.approx(times)
