"""Schemes that are functions: their timing, their memory and their faults."""

import inspect
import random
from functools import partial

import numpy as np
import pytest

from rehearsal import Plan, PlanError, learn, simulate
from rehearsal.simulator.primitives.scheme_functions.usage import VectorUsage
from rehearsal.simulator.primitives.scheme_functions.vector import Vector
from tests.samples import scheme_functions
from tests.samples.scheme_functions import d_psgd, diloco, gradient_tracking, local_sgd, sgp

PLAN = Plan(
    model={"name": "resnet50"},
    batch={"global": 128, "micro": 32},
    training={"precision": "fp32", "optimizer": "sgd"},
    cluster={"device": "v100", "nodes": 4, "gpus_per_node": 1, "network": {"link": "ethernet-10"}},
)


def predict(function, **changes):
    return simulate(PLAN.replace(scheme=function, **changes))


def test_a_rare_exchange_costs_what_it_does_in_a_long_round():
    def every_sixteenth(w):
        for t in w.rounds():
            yield w.step()
            if t % 16 == 15:
                w.params = yield w.all_reduce(w.params)

    assert predict(every_sixteenth).step_time_s == pytest.approx(
        predict(local_sgd, period=16).step_time_s
    )


def test_a_rare_exchange_between_other_workers_than_the_first_is_found():
    def far_pair(w):
        for t in w.rounds():
            yield w.step()
            if t % 50 == 49 and w.rank > 1:
                w.params = yield w.neighbor_average(w.params, {5 - w.rank: 0.5}, [5 - w.rank])

    run = predict(far_pair).run
    assert (run.steps_per_period, run.exchanges_per_period[0].count) == (200, 2)


def test_a_first_phase_is_not_in_the_step_time_but_in_the_time_to_a_loss():
    def post_local(w):
        for t in w.rounds():
            yield w.step(1 if t < 32 else 8)
            w.params = yield w.all_reduce(w.params)

    every_step, periodic = (predict(local_sgd, period=n).step_time_s for n in (1, 8))
    assert predict(post_local).step_time_s == pytest.approx(periodic)
    (result,) = learn(PLAN, schemes=[post_local], batches=64, rates=[0.1]).plans
    assert result.curve.points[-1].time == pytest.approx(32 * (every_step + periodic))


def test_random_exchanges_cost_their_mean():
    def coin(w):
        rng = random.Random(0)
        for _ in w.rounds():
            yield w.step()
            if rng.random() < 0.25:
                w.params = yield w.all_reduce(w.params)

    expected = predict(local_sgd, period=4).step_time_s
    assert predict(coin).step_time_s == pytest.approx(expected, rel=0.02)


def test_a_message_overlaps_the_steps_until_it_is_awaited():
    def delayed(w):
        for _ in w.rounds():
            start = w.params
            mean = w.all_reduce(start)
            yield w.step(8)
            w.params += (yield mean) - start

    overlapped, blocking = predict(delayed), predict(local_sgd, period=8)
    assert overlapped.step_time_s == pytest.approx(overlapped.run.step_time_s, rel=0.01)
    assert blocking.step_time_s > 1.1 * overlapped.step_time_s
    # The snapshot and the all-reduce's buffer live through the steps.
    assert overlapped.memory.buffers - blocking.memory.buffers == pytest.approx(
        2 * 102.2e6, rel=0.01
    )


def test_the_vectors_that_live_through_a_step_take_memory():
    plain, outer = (predict(function, period=8).memory.buffers for function in (local_sgd, diloco))
    assert outer - plain == pytest.approx(2 * 102.2e6, rel=0.01)  # outer parameters and momentum


@pytest.mark.parametrize("topology", ["switch", "ring", "wheel"])
def test_two_messages_to_one_peer_take_twice_as_long(topology):
    one, two = (predict(f, topology=topology) for f in (d_psgd, gradient_tracking))
    exposed = [result.breakdown.exposed_communication_s for result in (one, two)]
    assert exposed[1] == pytest.approx(2 * exposed[0], rel=0.03)
    assert topology == "switch" or two.run.link_usage.utilization.max() < 1


def test_workers_wait_for_one_that_takes_more_steps():
    def uneven(w):
        for _ in w.rounds():
            yield w.step(4 if w.rank == 0 else 2)
            w.params = yield w.all_reduce(w.params)

    run = predict(uneven).run
    first, second, *_ = run.worker_rates
    assert first.steps_per_s == pytest.approx(2 * second.steps_per_s)
    assert first.wait_fraction == pytest.approx(0, abs=1e-9)
    assert second.wait_fraction == pytest.approx(second.compute_fraction)


def test_a_single_worker_may_send_to_itself():
    def shift(w):
        for _ in w.rounds():
            yield w.step()
            w.send(w.params, (w.rank + 1) % w.size)
            w.params = yield w.recv((w.rank - 1) % w.size)

    alone = predict(shift, nodes=1)
    assert not alone.run.exchanges_per_period
    assert alone.step_time_s == pytest.approx(alone.run.step_time_s, rel=0.01)


def test_push_sum_weights_can_be_sent_as_numbers():
    def sending_weights(w):
        weight = 1.0
        for t in w.rounds():
            peers = [out[t % len(out)] for out in w.graph]
            x = w.params
            w.params = z = x / weight
            yield w.step()
            senders = {rank: 0.5 for rank, peer in enumerate(peers) if peer == w.rank}
            average = partial(w.neighbor_average, sources=senders, self_weight=0.5)
            values = x + w.params - z, weight
            w.params, weight = yield [
                average(each, destinations=[peers[w.rank]]) for each in values
            ]

    plans = [
        PLAN.replace(scheme=f, nodes=8, micro=16, neighbors="wheel") for f in (sgp, sending_weights)
    ]
    known, sent = learn(plans, problem="logistic", batches=30, rates=[0.1]).plans
    assert sent.curve.final_loss == pytest.approx(known.curve.final_loss, abs=1e-12)


def test_a_gradient_and_the_learning_rate_give_an_sgd_step():
    def by_hand(w):
        for _ in w.rounds():
            gradient = yield w.gradient()
            w.params -= w.lr * (yield w.all_reduce(gradient))

    own, built_in = learn(PLAN, schemes=[by_hand, "all-reduce"], batches=20, rates=[0.1]).plans
    assert own.curve.points[10].loss == pytest.approx(built_in.curve.points[10].loss, abs=1e-12)


def test_vectors_compute_as_arrays_do_and_count_their_passes():
    def compute(x, y):
        return abs(-x) ** 0.5 / (np.float64(2) + y * y) - 1 / (3 - y)

    usage, arrays = VectorUsage(), (np.array([1.0, -4.0]), np.array([2.0, 0.5]))
    result = compute(*(Vector(usage, array) for array in arrays))
    assert result.data == pytest.approx(compute(*arrays))
    assert (usage.live, usage.passes) == (1, 6 * 2 + 3 * 3)


def test_each_worker_has_its_own_copy_of_the_variables_that_a_function_uses():
    rng = random.Random(0)

    def shared_coin(w):
        for _ in w.rounds():
            yield w.step()
            if rng.random() < 0.5:  # would differ between workers if they shared `rng`
                w.params = yield w.all_reduce(w.params)

    expected = predict(local_sgd, period=2).step_time_s
    assert predict(shared_coin).step_time_s == pytest.approx(expected, rel=0.02)
    assert rng.random() == random.Random(0).random()


def average(w):
    w.params = yield w.neighbor_average(w.params)


def receives_first(w):
    for _ in w.rounds():
        yield w.step()
        yield w.recv((w.rank - 1) % w.size)  # here
        yield w.send(w.params, (w.rank + 1) % w.size)


def sends_in_an_earlier_batch(w):
    for _ in w.rounds():
        w.send(w.params, (w.rank + 1) % w.size)  # here
        yield w.step()
        yield w.recv((w.rank - 1) % w.size)


def sends_to_nobody(w):
    for _ in w.rounds():
        yield w.step()
        if w.rank == 3:
            w.send(w.params, 0)  # here


def one_worker_is_stuck(w):
    for _ in w.rounds():
        yield w.step()
        if w.rank == 2:
            yield w.recv(1)  # here


def skips_a_late_all_reduce(w):
    for t in w.rounds():
        yield w.step()
        if w.rank or t != 700:
            w.params = yield w.all_reduce(w.params)  # here


def forgets_to_yield_a_step(w):
    for _ in w.rounds():
        w.step()  # here
        yield from average(w)


def forgets_to_yield_a_message(w):
    for _ in w.rounds():
        yield w.step()
        w.all_reduce(w.params)  # here


def assigns_a_handle(w):
    for _ in w.rounds():
        yield w.step()
        w.params = w.all_reduce(w.params)  # here


def forgets_yield_from(w):
    for _ in w.rounds():
        yield w.step()
        average(w)  # here


def forgets_yield_from_an_inner_function(w):
    def inner():
        yield from average(w)

    for _ in w.rounds():
        yield w.step()
        inner()  # here


def forgets_yield_from_a_module(w):
    yield w.step()
    scheme_functions.d_psgd(w)  # here


def lists_its_sources(w):
    for _ in w.rounds():
        yield w.step()
        w.params = yield w.neighbor_average(w.params, w.out_neighbors)  # here


def yields_a_generator(w):
    for _ in w.rounds():
        yield w.step()
        yield average(w)  # here


def divides_by_zero(w):
    for _ in w.rounds():
        yield w.step()
        w.params *= 1 / (w.rank - 2)  # here


def branches_on_a_vector(w):
    for _ in w.rounds():
        yield w.step()
        if w.params:  # here
            yield from average(w)


def names_no_worker(w):
    for _ in w.rounds():
        yield w.step()
        yield w.send(w.params, w.size)  # here


def receives_a_number_as_a_vector(w):
    for _ in w.rounds():
        yield w.step()
        yield [w.send(1.0, w.rank ^ 1), w.recv(w.rank ^ 1)]  # here


def returns(w):  # here
    yield w.step()


FAULTS = {
    receives_first: "deadlock: worker 0 waits for recv(3)",
    sends_in_an_earlier_batch: "deadlock: worker 0 waits for send(1)",
    sends_to_nobody: "a message is never received: worker 3 waits for send(0)",
    one_worker_is_stuck: "deadlock: worker 2 waits for recv(1)",
    skips_a_late_all_reduce: "deadlock: worker 1 waits for all_reduce()",
    forgets_to_yield_a_step: "worker 0 needs a yield for step()",
    forgets_to_yield_a_message: "worker 0 needs a yield for all_reduce()",
    assigns_a_handle: "a handle gives its result through yield",
    forgets_yield_from: "worker 0 needs `yield from` for average()",
    forgets_yield_from_an_inner_function: "needs `yield from` for inner()",
    forgets_yield_from_a_module: "needs `yield from` for scheme_functions.d_psgd()",
    lists_its_sources: "sources must be a dict of weights by rank",
    yields_a_generator: "worker 0 yields a generator, which needs `yield from`",
    divides_by_zero: "worker 2 raises ZeroDivisionError",
    branches_on_a_vector: "a prediction knows no values",
    names_no_worker: "send names worker 4, but ranks are 0 to 3",
    receives_a_number_as_a_vector: "receive a number with recv(peer, float)",
    returns: "worker 0 returns",
}


@pytest.mark.parametrize("function", FAULTS, ids=lambda function: function.__name__)
def test_a_fault_names_the_worker_and_the_line(function):
    lines, first = inspect.getsourcelines(function)
    (line,) = (number for number, text in enumerate(lines, first) if "# here" in text)
    with pytest.raises(PlanError) as error:
        predict(function)
    assert FAULTS[function] in str(error.value)
    assert f"in {function.__name__}, line {line} of test_scheme_functions.py" in str(error.value)


def has_no_yield(w):
    w.step()


def has_a_server(w):
    for _ in w.rounds():
        if w.rank:
            yield w.step()
        w.params = yield w.all_reduce(w.params)


def has_no_rounds(w):
    while True:
        yield


def exchanges_too_rarely(w):
    for t in w.rounds():
        yield w.step()
        if t % 2000 == 0:
            yield from average(w)


@pytest.mark.parametrize(
    ("function", "message"),
    [
        (has_no_yield, "has_no_yield is no generator function"),
        (has_a_server, "worker 0 takes no steps"),
        (has_no_rounds, "without a turn of rounds"),
        (exchanges_too_rarely, "take several steps in a round"),
    ],
)
def test_a_function_that_cannot_be_timed_is_refused(function, message):
    with pytest.raises(PlanError, match=message):
        predict(function)
