"""The timeline of every scheme adds up to the figures that its prediction reports."""

from collections import Counter
from functools import cache
from itertools import pairwise

import pytest

from rehearsal import calibrate, simulate
from rehearsal.simulator.planning.sections.synchronization_schemes import SCHEME_SPECS
from rehearsal.simulator.prediction.workers.worker_timeline import SERVERS
from tests.samples.scheme_plans import SCHEME_SETTINGS, make_scheme_plan

CLUSTERS = {
    "equal": {},
    "straggler": {"slowdown": 2.5},
    "jitter": {"jitter": 0.1},
}
# Noise makes a simulation ten times as long, so it is tried on one scheme of each kind of message.
NOISY_SCHEMES = ["parameter-server", "downpour", "diloco", "gossip"]
CASES = [
    (name, cluster)
    for name in SCHEME_SETTINGS
    for cluster in CLUSTERS
    if cluster != "jitter" or name in NOISY_SCHEMES
]


@cache
def predict(name, cluster):
    return simulate(make_scheme_plan(name, **CLUSTERS[cluster]))


@pytest.fixture(params=CASES, ids="-".join)
def result(request):
    return predict(*request.param)


def list_step_rates(timeline, kinds=("step", "lost step")):
    return [
        timeline.count_steps(worker, kinds) / (timed.end - timed.start)
        for worker, timed in enumerate(timeline.timed)
    ]


def count_bytes_per_s(timeline):
    """Return the bytes of each op, from each worker's timed periods. A collective counts once."""
    parts = [
        (each.op, each.sender if each.receiver == SERVERS else each.receiver, each.size, each.end)
        for each in timeline.messages
    ]
    for op, workers, size, _, end, _ in timeline.collectives:
        parts += [(op, worker, size / len(workers), end) for worker in workers]
    rates = Counter()
    for op, worker, size, end in parts:
        start, stop = timeline.timed[worker]
        if start * (1 + 1e-9) < end <= stop * (1 + 1e-9):
            rates[op] += size / (stop - start)
    return rates


def list_ledger_bytes(result):
    """Return the bytes of each op between workers while all of them process one global batch."""
    sizes = Counter()
    if not result.plan.synchronization.spec.has_independent_workers:
        for row in result.ledger:
            # The ledger has one worker's push and pull.
            copies = result.plan.parallelism.data if row.op in {"push", "pull"} else 1
            sizes[row.op] += copies * row.bytes
        return sizes
    num_workers = result.run.workers.num_workers
    for row in result.run.messages:
        is_collective = row.kind.op not in {"push", "pull", "send"}
        calls = row.count * num_workers / (row.kind.ranks if is_collective else 1)
        sizes[row.kind.op] += calls * row.kind.bytes
    return sizes


def test_every_scheme_has_a_case():
    assert {settings["scheme"] for settings in SCHEME_SETTINGS.values()} >= set(SCHEME_SPECS)


def test_the_bytes_are_those_of_the_ledger(result):
    rates = count_bytes_per_s(result.worker_timeline)
    sizes = {op: rate * result.step_time_s for op, rate in rates.items()}
    # A message that is in flight at either end of the timed periods counts on one side only.
    assert sizes == pytest.approx(list_ledger_bytes(result), rel=0.01)


def test_the_steps_give_the_step_time(result):
    timeline = result.worker_timeline
    steps_per_batch = result.plan.synchronization.portions or timeline.num_workers
    step_time = steps_per_batch / sum(list_step_rates(timeline, ["step"]))
    assert step_time == pytest.approx(result.step_time_s, rel=1e-6)


def test_the_timeline_of_post_local_sgd_is_that_of_its_local_phase():
    plan = make_scheme_plan("local-sgd", slowdown=2.5, synchronous_share=0.25)
    result = simulate(plan)
    local_time = 4 / sum(list_step_rates(result.worker_timeline))
    synchronous_time = simulate(plan.replace(synchronous_share=1)).step_time_s
    assert 0.25 * synchronous_time + 0.75 * local_time == pytest.approx(result.step_time_s)


def test_the_timeline_has_the_factor_that_a_profile_has_measured_for_its_job(tmp_path):
    plan = make_scheme_plan("downpour", slowdown=2.5)
    calibrate([(plan, 2 * simulate(plan).step_time_s)]).save(tmp_path / "site.toml")
    result = simulate(plan.replace(profile=str(tmp_path / "site.toml")))
    assert result.job_factor > 1.1
    assert 4 / sum(list_step_rates(result.worker_timeline)) == pytest.approx(result.step_time_s)


def test_the_waits_are_the_reported_ones(result):
    timeline = result.worker_timeline
    waits = [timeline.time_fraction(worker, "waiting") for worker in range(timeline.num_workers)]
    reported = result.to_json()["run"]["by_worker"]["waiting"] if result.run else [0.0] * 4
    assert waits == pytest.approx(reported, abs=1e-3)


def test_the_staleness_is_the_reported_one(result):
    timeline = result.worker_timeline
    reported = result.to_json()["staleness"]
    counts = timeline.staleness
    mean = sum(staleness * count for staleness, count in counts.items()) / counts.total()
    assert (mean, max(counts)) == pytest.approx((reported["mean"], reported["max"]))


@pytest.mark.parametrize("name", ["asynchronous", "downpour", "stale-synchronous"])
def test_each_push_carries_the_staleness_of_its_gradient(name):
    result = predict(name, "straggler")
    timeline = result.worker_timeline
    for worker, (start, end) in enumerate(timeline.timed):
        own = [each for each in timeline.messages if each.sender == worker]
        carried = Counter(push.staleness for push in own if start < push.end <= end)
        reported = result.run.staleness[worker]
        assert (carried - reported).total() + (reported - carried).total() <= 2


def test_a_push_is_as_stale_as_the_other_pushes_since_its_pull():
    """Count the definition of staleness from the times of the messages alone."""
    timeline = simulate(make_scheme_plan("asynchronous", 4, 2.5, overlap=False)).worker_timeline
    pushes = [each for each in timeline.messages if each.op == "push"]
    for worker in range(4):
        own = [push for push in pushes if push.sender == worker][:50]
        for last, push in pairwise(own):
            assert push.staleness == sum(last.end < other.end < push.end for other in pushes)


def test_nobody_does_two_things_at_once(result):
    timeline = result.worker_timeline
    for row, spans in timeline.rows.items():
        assert row == SERVERS or spans[-1].end >= timeline.few_periods * (1 - 1e-9)
        assert all(span.start <= span.end for span in spans)
        assert all(first.end <= second.start + 1e-9 for first, second in pairwise(spans))
    assert all(each.start <= each.departure <= each.end for each in timeline.messages)
    assert all(each.start <= each.end for each in timeline.collectives)


@pytest.mark.parametrize("name", ["all-reduce", "parameter-server", "local-sgd"])
def test_no_average_ends_before_the_slowest_worker_has_computed_it(name):
    timeline = simulate(make_scheme_plan(name, 4, 2.5, overlap=False)).worker_timeline
    computed = [span.end for span in timeline.rows[3] if span.kind == "step"]
    pulls = [each for each in timeline.messages if each.op == "pull" and each.receiver == 0]
    ends = [each.end for each in (*timeline.collectives, *pulls)]
    assert len(ends) > 2
    assert all(step_end < end for step_end, end in zip(computed, ends, strict=False))
