"""Published systems whose workers learn, from the plans that say how they ran."""

from pathlib import Path

import pytest

from rehearsal import Plan, learn, simulate

PLANS = Path(__file__).parents[2] / "plans"


def time_to_target(name, changes, *, rate, samples, batches):
    """Time until a plan has learnt sparse logistic regression [s].

    Args:
        name: of the plan's file.
        changes: of its keys.
        rate: of learning.
        samples: in a global batch.
        batches: that it trains on at most.
    """
    plan = Plan.load(PLANS / f"{name}.toml").replace(changes)
    found = learn(plan, problem="logistic", rates=[rate], batch=samples, batches=batches)
    reached = found.plans[0].curve.reaches(found.target)
    assert reached is not None
    return reached.time


def test_elastic_averaging_gains_the_root_of_32_nodes():
    # Bordes, HPC for AI at Facebook, 2016: roughly the root of N, up to 32.
    def nodes(count, **settings):
        keys = {"cluster.nodes": count, "synchronization.workers": count}
        keys |= {"batch.global": 512 * count, "synchronization.servers": 2 * count}
        keys |= {"training.optimizer": "sgd"}
        settings["samples"] = 2 * count
        return time_to_target("easgd-facebook-128gpu", keys, **settings)

    alone, together = (nodes(1, rate=0.16, batches=3000), nodes(32, rate=0.32, batches=600))
    assert alone / together == pytest.approx(32**0.5, rel=0.25)


def test_distbelief_learns_in_its_published_order():
    # Section 5 of Dean et al., 2012, slow to fast. Here 200 replicas of Sandblaster
    # have the samples of 2,000.
    def downpour(replicas, optimizer, **settings):
        keys = {"cluster.nodes": 4 * replicas, "synchronization.servers": replicas}
        keys |= {"batch.global": 100 * replicas, "training.optimizer": optimizer}
        name = "downpour-distbelief-1000machines"
        return time_to_target(name, keys, samples=replicas, **settings)

    portions = {"cluster.nodes": 100, "batch.global": 20000}
    portions |= {"synchronization.portions": 200, "synchronization.n_push": 1}
    name = "sandblaster-distbelief-1000machines"
    times = [
        downpour(1, "sgd", rate=0.08, batches=4500),
        downpour(20, "sgd", rate=0.04, batches=320),
        downpour(20, "adagrad", rate=2, batches=120),
        time_to_target(name, portions, rate=1, samples=20000, batches=28),
        downpour(200, "adagrad", rate=2, batches=25),
    ]
    assert times == sorted(times, reverse=True)
    assert times[0] > 100 * times[-1]


RCV1 = {}  # as the plan has it
ALL_WEIGHTS = {"synchronization.support": 1.0}
# 180,110 mentions of 18,167 entities, 20 times in 230 s with ten threads, which are
# nine times as fast as one: 575 us a gradient.
DBLIFE = {
    "model.widths": [18167, 1],
    "synchronization.support": 0.0043,
    "device_step.time": "575 us",
}


@pytest.mark.parametrize(
    ("changes", "least", "most"),
    [(DBLIFE, 7, 10), (RCV1, 2, 4), (ALL_WEIGHTS, 0, 0.2)],  # published: 9, 3, none
)
def test_ten_threads_gain_where_samples_touch_little(changes, least, most):
    def threads(count):
        one = {"cluster.cores": 1, "cluster.devices_per_node": 1, "batch.global": 1}
        keys = changes | (one | {"cluster.fabric": None} if count == 1 else {})
        settings = {"rate": 0.08, "samples": count, "batches": 6000 // count}
        return time_to_target("hogwild-rcv1-10threads", keys, **settings)

    assert least < threads(1) / threads(10) < most


LINES = 2 * (1 + 29 / 8)  # of two rows of 30 numbers, which begin anywhere


def completion(hogwild, ratings):
    """Changes for a matrix whose factors are in memory, not in caches.

    Lines come from there in 65 or 106 ns, by the processor (Molka et al., 2009, from
    memory).

    Args:
        hogwild: time of 20 epochs with ten threads [s].
        ratings: that are known [1].
    """
    line = (65e-9 + 106e-9) / 2
    own = 10 * hogwild / 20 / ratings - 0.9 * LINES * line
    weights = 16_000_000  # sixteen in a line
    return {
        "model.widths": [weights, 1],
        "synchronization.support": LINES / weights,
        "synchronization.latency": f"{line:.4g} s",
        "device_step.time": f"{own:.4g} s",
    }


@pytest.mark.parametrize(
    ("changes", "published"),
    [
        (RCV1, 61.8 / 9.5),
        (completion(301.0, 100_198_805), 2569.1 / 301.0),  # Netflix
        (completion(877.5, 252_800_275), 7139.0 / 877.5),  # KDD
        # Entities have unlike numbers of mentions; how unlike is assumed.
        (DBLIFE | {"cluster.jitter": 0.65}, 413.5 / 230),
    ],
)
def test_turns_take_as_much_longer_as_they_did(changes, published):
    plan = Plan.load(PLANS / "hogwild-rcv1-10threads.toml").replace(changes)
    in_turn = plan.replace({"synchronization.writes": "in-turn"})
    ratio = simulate(in_turn).step_time_s / simulate(plan).step_time_s
    assert ratio == pytest.approx(published, rel=0.25)
