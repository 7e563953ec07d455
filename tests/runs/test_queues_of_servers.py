"""The queue of updates on a server, against closed forms of queueing theory.

Source: Kleinrock, Queueing Systems, volume 1, 1975, section 5.7 (Pollaczek and
Khinchine's mean wait).
"""

from math import sqrt
from random import Random
from statistics import fmean, stdev

import pytest

from rehearsal.simulator.engines.clock import Clock
from rehearsal.simulator.prediction.runs.servers import Servers
from rehearsal.simulator.prediction.runs.simulate import setting_of
from rehearsal.simulator.prediction.runs.worker import Worker

S = "synchronization__"
CUSTOMERS, BATCH = 10_000, 500


@pytest.fixture
def setting(run):
    """One server with a slow memory behind a network that takes no time."""
    keys = {S + "servers": 1, S + "dedicated_servers": True}
    keys |= {S + "server_device": "xeon-x5570", "training__optimizer": "adam"}
    plan = run("asynchronous", **keys, cluster__network__bandwidth="100 Tbit/s").plan
    return setting_of(plan, engine="analytical", seed=0, profile=None)


def sojourns(setting, pushes, load):
    """Return times in a server, in updates, of customers that come at random.

    Each pushes one of these numbers of gradients at once, which is a service of as many
    updates.
    """
    rng, clock = Random(1), Clock()
    servers, worker = Servers(clock, setting), Worker(clock, 0, iter(()), 0)
    times = []

    def customer(count):
        since = clock.now
        yield clock.all_of([clock.process(servers.push(worker)) for _ in range(count)])
        times.append((clock.now - since) / servers.update_time)

    def arrivals():
        for _ in range(CUSTOMERS):
            yield clock.timeout(rng.expovariate(rate))
            clock.process(customer(rng.choice(pushes)))

    clock.run(clock.process(customer(1)))
    way = times.pop() - 1
    rate = load / fmean(pushes) / servers.update_time
    clock.process(arrivals())
    clock.run()
    return [time - way for time in times]


@pytest.mark.parametrize("pushes", [(1,), (1, 3)], ids=["M/D/1", "M/G/1"])
def test_gradients_wait_as_long_as_pollaczek_and_khinchine_say(setting, pushes):
    load, service = 0.5, fmean(pushes)
    times = sojourns(setting, pushes, load)
    # Means of long batches hardly depend on each other: their spread is the error.
    means = [fmean(times[i : i + BATCH]) for i in range(0, CUSTOMERS, BATCH)]
    error = stdev(means) / sqrt(len(means))
    wait = load / service * fmean(n * n for n in pushes) / (2 * (1 - load))
    assert error < 0.05 * wait
    assert fmean(times) - service == pytest.approx(wait, abs=3 * error)
