"""The queue of updates on a server, against closed forms of queueing theory.

Source: Kleinrock, Queueing Systems, volume 1, 1975, section 5.7 (Pollaczek and
Khinchine's mean wait).
"""

from math import sqrt
from random import Random
from statistics import fmean, stdev

import pytest

from rehearsal.simulator.prediction.freeze import freeze_plan
from rehearsal.simulator.prediction.workers.server_simulation import ServerSimulation
from rehearsal.simulator.prediction.workers.worker_simulation import WorkerSimulation
from rehearsal.simulator.prediction.workers.workers_prediction import build_simulation_context

SYNC = "synchronization__"
NUM_ARRIVALS, BATCH_MEANS_SIZE = 10_000, 500


@pytest.fixture
def context(simulate_scheme):
    """Return the simulation inputs for one server with slow memory on an instant network."""
    overrides = {SYNC + "servers": 1, SYNC + "dedicated_servers": True}
    overrides |= {SYNC + "server_device": "xeon-x5570", "training__optimizer": "adam"}
    plan = simulate_scheme(
        "asynchronous", **overrides, cluster__network__bandwidth="100 Tbit/s"
    ).plan
    return build_simulation_context(freeze_plan(plan, None), engine="analytical", seed=0)


def sample_sojourn_times(context, push_counts, load):
    """Return the sojourn times of Poisson arrivals, in units of one update.

    Each arrival pushes a number of gradients drawn from `push_counts`.
    """
    run = WorkerSimulation(context, 1)
    rng, env, servers, worker = Random(1), run.env, ServerSimulation(run), run.workers[0]
    times = []

    def push_and_record_time(num_pushes):
        arrival_time = env.now
        yield env.all_of([env.process(servers.push(worker)) for _ in range(num_pushes)])
        times.append((env.now - arrival_time) / servers.update_time)

    def generate_arrivals():
        for _ in range(NUM_ARRIVALS):
            yield env.timeout(rng.expovariate(rate))
            env.process(push_and_record_time(rng.choice(push_counts)))

    env.run(env.process(push_and_record_time(1)))
    transfer_time = times.pop() - 1
    rate = load / fmean(push_counts) / servers.update_time
    env.process(generate_arrivals())
    env.run()
    return [time - transfer_time for time in times]


@pytest.mark.parametrize("push_counts", [(1,), (1, 3)], ids=["M/D/1", "M/G/1"])
def test_server_wait_matches_pollaczek_khinchine_formula(context, push_counts):
    load, mean_service = 0.5, fmean(push_counts)
    times = sample_sojourn_times(context, push_counts, load)
    # Batch means are nearly independent, so their spread gives the standard error.
    batch_means = [
        fmean(times[i : i + BATCH_MEANS_SIZE]) for i in range(0, NUM_ARRIVALS, BATCH_MEANS_SIZE)
    ]
    standard_error = stdev(batch_means) / sqrt(len(batch_means))
    expected_wait = load / mean_service * fmean(n * n for n in push_counts) / (2 * (1 - load))
    assert standard_error < 0.05 * expected_wait
    assert fmean(times) - mean_service == pytest.approx(expected_wait, abs=3 * standard_error)
