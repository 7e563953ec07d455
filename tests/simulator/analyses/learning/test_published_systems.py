"""Convergence and speedups of published systems, from their bundled plans."""

import pytest

from rehearsal import Plan, learn, simulate
from tests.paths import ROOT

PLANS = ROOT / "plans"


def time_to_target(name, changes, *, lr, batch_size, max_batches):
    """Return the time until a plan reaches the target loss of logistic regression."""
    plan = Plan.load(PLANS / f"{name}.toml").replace(changes)
    result = learn(plan, problem="logistic", rates=[lr], batch=batch_size, batches=max_batches)
    target_point = result.plans[0].curve.reaches(result.target)
    assert target_point is not None
    return target_point.time


def test_easgd_on_32_nodes_reaches_target_loss_about_sqrt_32_times_faster():
    # Bordes, HPC for AI at Facebook, 2016: roughly the root of N, up to 32.
    def time_on_nodes(num_nodes, **settings):
        overrides = {"cluster.nodes": num_nodes, "synchronization.workers": num_nodes}
        overrides |= {"batch.global": 512 * num_nodes, "synchronization.servers": 2 * num_nodes}
        overrides |= {"training.optimizer": "sgd"}
        settings["batch_size"] = 2 * num_nodes
        return time_to_target("easgd-facebook-128gpu", overrides, **settings)

    single_node_time, multi_node_time = (
        time_on_nodes(1, lr=0.16, max_batches=3000),
        time_on_nodes(32, lr=0.32, max_batches=600),
    )
    assert single_node_time / multi_node_time == pytest.approx(32**0.5, rel=0.25)


def test_downpour_and_sandblaster_times_to_target_loss_rank_as_in_distbelief_paper():
    # Section 5 of Dean et al., 2012, from slow to fast. Here 200 Sandblaster replicas process the
    # samples of 2,000.
    def downpour_time(num_replicas, optimizer, **settings):
        overrides = {"cluster.nodes": 4 * num_replicas, "synchronization.servers": num_replicas}
        overrides |= {"batch.global": 100 * num_replicas, "training.optimizer": optimizer}
        plan_name = "downpour-distbelief-1000machines"
        return time_to_target(plan_name, overrides, batch_size=num_replicas, **settings)

    sandblaster_changes = {"cluster.nodes": 100, "batch.global": 20000}
    sandblaster_changes |= {"synchronization.portions": 200, "synchronization.n_push": 1}
    plan_name = "sandblaster-distbelief-1000machines"
    times = [
        downpour_time(1, "sgd", lr=0.08, max_batches=4500),
        downpour_time(20, "sgd", lr=0.04, max_batches=320),
        downpour_time(20, "adagrad", lr=2, max_batches=120),
        time_to_target(plan_name, sandblaster_changes, lr=1, batch_size=20000, max_batches=28),
        downpour_time(200, "adagrad", lr=2, max_batches=25),
    ]
    assert times == sorted(times, reverse=True)
    assert times[0] > 100 * times[-1]


RCV1 = {}  # the plan's own settings
ALL_WEIGHTS = {"synchronization.support": 1.0}
# 20 epochs over 180,110 mentions of 18,167 entities take 230 s with ten threads, which are nine
# times as fast as one. That is 575 us per gradient.
DBLIFE = {
    "model.widths": [18167, 1],
    "synchronization.support": 0.0043,
    "device_step.time": "575 us",
}


@pytest.mark.parametrize(
    ("changes", "min_speedup", "max_speedup"),
    [(DBLIFE, 7, 10), (RCV1, 2, 4), (ALL_WEIGHTS, 0, 0.2)],  # published: 9, 3, none
)
def test_hogwild_speedup_depends_on_gradient_sparsity(changes, min_speedup, max_speedup):
    def time_with_threads(num_threads):
        single_core = {"cluster.cores": 1, "cluster.gpus_per_node": 1, "batch.global": 1}
        overrides = changes | (single_core | {"cluster.fabric": None} if num_threads == 1 else {})
        settings = {"lr": 0.08, "batch_size": num_threads, "max_batches": 6000 // num_threads}
        return time_to_target("hogwild-rcv1-10threads", overrides, **settings)

    assert min_speedup < time_with_threads(1) / time_with_threads(10) < max_speedup


CACHE_LINES_PER_SAMPLE = 2 * (1 + 29 / 8)  # two unaligned rows of 30 values


def matrix_completion_changes(hogwild_time, num_ratings):
    """Return plan overrides for matrix completion whose factors do not fit in the CPU caches.

    A cache line arrives from memory in 65 or 106 ns, depending on the socket (Molka et al., 2009,
    from memory). `hogwild_time` is for 20 epochs with ten threads.

    A sample writes two rows of 30 values, as in the authors' code (huanzhang12/hogwildpp). The time
    to fetch them is subtracted from the published gradient time.
    """
    cache_line_latency = (65e-9 + 106e-9) / 2
    compute_time = (
        10 * hogwild_time / 20 / num_ratings - 0.9 * CACHE_LINES_PER_SAMPLE * cache_line_latency
    )
    num_weights = 16_000_000  # sixteen per cache line
    return {
        "model.widths": [num_weights, 1],
        "synchronization.support": CACHE_LINES_PER_SAMPLE / num_weights,
        "synchronization.latency": f"{cache_line_latency:.4g} s",
        "device_step.time": f"{compute_time:.4g} s",
    }


@pytest.mark.parametrize(
    ("changes", "published"),
    [
        (RCV1, 61.8 / 9.5),
        (matrix_completion_changes(301.0, 100_198_805), 2569.1 / 301.0),  # Netflix
        (matrix_completion_changes(877.5, 252_800_275), 7139.0 / 877.5),  # KDD
        # Entities differ in their number of mentions; the spread is assumed.
        (DBLIFE | {"cluster.jitter": 0.65}, 413.5 / 230),
    ],
)
def test_round_robin_slowdown_matches_the_hogwild_paper(changes, published):
    """Abdomen, the paper's fifth data set, is a miss: 12 times against a published 6.3.

    Its file size implies eight gradients per voxel and 309 ns per turn, but the simulated hand-over
    alone takes 425 ns. The paper does not explain the difference.
    """
    plan = Plan.load(PLANS / "hogwild-rcv1-10threads.toml").replace(changes)
    round_robin = plan.replace({"synchronization.writes": "in-turn"})
    ratio = simulate(round_robin).step_time_s / simulate(plan).step_time_s
    assert ratio == pytest.approx(published, rel=0.25)
