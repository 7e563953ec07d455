"""Workers apart for real: they learn by their scheme's formula, and send as predicted.

One process takes the same steps for all workers, one after the other, and changes their
parameters as rows of one matrix.
"""

import time
from functools import partial
from itertools import pairwise

import numpy as np
import pytest

torch = pytest.importorskip("torch")

from small_plans import MLP, Worlds, plan_of  # noqa: E402

from rehearsal import simulate  # noqa: E402
from rehearsal.calibration.modules import build, example_batch, loss  # noqa: E402
from rehearsal.calibration.torch_engine.apart.beside import Beside  # noqa: E402
from rehearsal.calibration.torch_engine.apart.copies import Copies, connect_copies  # noqa: E402
from rehearsal.calibration.torch_engine.apart.division import division_of  # noqa: E402
from rehearsal.calibration.torch_engine.apart.layer_means import LayerMeans  # noqa: E402
from rehearsal.calibration.torch_engine.apart.plans import as_processes, devices_each, own_plan  # noqa: E402
from rehearsal.calibration.torch_engine.apart.states import joined, part_of  # noqa: E402
from rehearsal.calibration.torch_engine.apart.threads import SharedWeights  # noqa: E402
from rehearsal.calibration.torch_engine.apart.timing import unlike_periods  # noqa: E402
from rehearsal.calibration.torch_engine.apart.training import train_apart  # noqa: E402
from rehearsal.calibration.torch_engine.groups import Groups  # noqa: E402
from rehearsal.calibration.torch_engine.measurement import measured_of  # noqa: E402
from rehearsal.calibration.torch_engine.optimizers import make_optimizer  # noqa: E402
from rehearsal.calibration.torch_engine.parameter_servers.processes import num_processes  # noqa: E402
from rehearsal.calibration.torch_engine.refusals import refuse  # noqa: E402
from rehearsal.calibration.torch_engine.task import assign, ledger_of  # noqa: E402
from rehearsal.calibration.torch_engine.validation import Comparison  # noqa: E402
from rehearsal.simulator.errors import PlanError  # noqa: E402
from rehearsal.simulator.prediction.step.job import prepare  # noqa: E402
from tests.oracles.single_process import deviation, named_values  # noqa: E402

ROUNDING = 5e-6
WARM_UP = 2  # steps at least, in which torch settles its buckets
PERIODS = WARM_UP + 2


def mean(rows, step):
    """Local SGD with a period of two steps."""
    return rows.mean(0).expand_as(rows) if step % 2 == 0 else rows


def post_local(rows, step):
    """Three periods of two steps, in the first of which each step ends with a mean."""
    return mean(rows, 2 if step % 6 == 1 else step)


def outer_steps():
    """DiLoCo with two halves, one due after each step of a period of two."""
    common, speed = None, None

    def exchange(rows, step):
        nonlocal common, speed
        if common is None:
            common, speed = BEGIN.clone(), torch.zeros_like(BEGIN)
        half = -(-rows.shape[1] // 2)
        due = slice(0, half) if step % 2 else slice(half, None)
        change = common[due] - rows[:, due].mean(0)
        speed[due] = 0.9 * speed[due] + change
        common[due] -= 0.7 * (change + 0.9 * speed[due])
        rows = rows.clone()
        rows[:, due] = common[due]
        return rows

    return exchange


def outer_steps_by_layer():
    """The same with every other layer due after the first step, the rest after both."""
    sizes = [fan * size + size for fan, size in pairwise((16, 32, 32, 32, 10))]
    first = torch.cat([torch.full((n,), k % 2 == 0) for k, n in enumerate(sizes)])
    common, speed = None, None

    def exchange(rows, step):
        nonlocal common, speed
        if common is None:
            common, speed = BEGIN.clone(), torch.zeros_like(BEGIN)
        due = first if step % 2 else ~first
        change = common - rows.mean(0)
        speed = torch.where(due, 0.9 * speed + change, speed)
        common = torch.where(due, common - 0.7 * (change + 0.9 * speed), common)
        return torch.where(due, common, rows)

    return exchange


def mean_of_pairs(rows, step):
    """Local SGD on two levels: pairs take their mean, and all in every second step."""
    if step % 2 == 0:
        return rows.mean(0).expand_as(rows)
    return rows.view(2, 2, -1).mean(1).repeat_interleave(2, 0)


def wheel(rows, step):
    """D-PSGD: the hub and its four neighbours count a fifth for each other.

    Two neighbours on the rim, of three each, count a quarter for each other.
    """
    del step
    hub, rim = rows[:1], rows[1:]
    around = (rim.roll(1, 0) + rim.roll(-1, 0)) / 4
    return torch.cat((rows.mean(0, keepdim=True), hub / 5 + around + 0.3 * rim))


def ring_of_four(rows, step):
    """D-PSGD: each takes the mean with the next and the last."""
    del step
    return (rows + rows.roll(1, 0) + rows.roll(-1, 0)) / 3


def one_after_the_other(rows, step):
    """SGP: half from the last worker, then half from the next."""
    return (rows + rows.roll(1 if step % 2 else -1, 0)) / 2


def as_it_is(rows, step):
    """A single worker whose server steps for it."""
    del step
    return rows


def elastic():
    """A single worker and its centre, every second step; it moves a step later."""
    centre, move = BEGIN.clone(), torch.zeros_like(BEGIN)

    def exchange(rows, step):
        nonlocal centre, move
        rows, move = rows - move, torch.zeros_like(move)
        if step % 2 == 0:
            move = 0.9 * (rows[0] - centre)
            centre = centre + move
        return rows

    return exchange


def elastic_ahead():
    """The same with a centre that was asked for a step before, behind the last push."""
    centre, move = BEGIN.clone(), torch.zeros_like(BEGIN)
    pulled = BEGIN

    def exchange(rows, step):
        nonlocal centre, move, pulled
        rows, move = rows - move, torch.zeros_like(move)
        if step % 2 == 0:
            move = 0.9 * (rows[0] - pulled)
            centre = centre + move
        else:
            pulled = centre
        return rows

    return exchange


def late_outer_steps():
    """DiLoCo whose mean of every second step is taken a step later, by half."""
    common, speed = BEGIN.clone(), torch.zeros_like(BEGIN)
    change = None

    def exchange(rows, step):
        nonlocal common, speed, change
        if step % 2 == 0:
            change = common - rows.mean(0)
        elif change is not None:
            speed = 0.9 * speed + change
            common = common - 0.7 * (change + 0.9 * speed)
            rows = common + (rows - common) / 2
        return rows

    return exchange


def mean_of_each(rows, step):
    """Synchronous steps: no worker is a backup, or none may be ahead."""
    del step
    return rows.mean(0).expand_as(rows)


def outer_step_of_all():
    """Asynchronous DiLoCo whose outer steps wait for all."""
    common, speed = BEGIN.clone(), torch.zeros_like(BEGIN)

    def exchange(rows, step):
        nonlocal common, speed
        if step % 2:
            return rows
        change = common - rows.mean(0)
        speed = 0.9 * speed + change
        common = common - 0.7 * (change + 0.9 * speed)
        return common.expand_as(rows)

    return exchange


def a_push_behind():
    """A single machine of Project Adam, whose server forms gradients for it.

    It pulls beside its next step, and takes what it gets after that one.
    """
    before, kept, pulled = BEGIN, BEGIN, None

    def exchange(rows, step):
        nonlocal before, kept, pulled
        del step
        kept = kept + rows[0] - before
        before = rows[0] if pulled is None else pulled
        pulled = kept
        return before[None]

    return exchange


def network_of(plan):
    return build(plan.build_model())


BEGIN = torch.cat([p.detach().flatten() for p in network_of(plan_of(MLP)).parameters()])
ONE, FOUR = ({"cluster__devices_per_node": count} for count in (1, 4))
THREE_NODES = {
    "batch__global": 18,
    "cluster__nodes": 3,
    "cluster__devices_per_node": 1,
    "cluster__network": {"link": "ethernet-10"},
}
THREE = {"cluster__devices_per_node": 3, "batch__global": 18}
PLAIN = {**THREE, "training__optimizer": "sgd"}
LENET = {"model__name": "lenet-5", "model__family": None, "model__widths": None}
ADAM = {"server_device": "xeon-e5-2670", "dedicated_servers": True, "servers": 1, "copies": 1}
CASES = {
    "local-sgd": ({"period": 2}, {}, mean),
    "local-sgd, by layer": ({"period": 2, "by_layer": True}, {}, mean),
    "diloco, by layer": (
        {"period": 2, "by_layer": True, "fragments": 2},
        {},
        outer_steps_by_layer(),
    ),
    "local-sgd, post-local": ({"period": 2, "synchronous_share": 0.3333}, {}, post_local),
    "local-sgd, pairs": ({"groups": 2, "global_period": 2}, FOUR, mean_of_pairs),
    "diloco": ({"period": 2, "fragments": 2}, {}, outer_steps()),
    "local-sgd, two devices": ({"period": 2, "workers": 2}, FOUR, mean),
    "diloco, two devices": ({"period": 2, "workers": 2, "fragments": 2}, FOUR, outer_steps()),
    "gossip, wheel": (
        {"neighbors": "wheel"},
        {"cluster__devices_per_node": 5, "batch__global": 20},
        wheel,
    ),
    "gossip, ring": ({"neighbors": "ring"}, FOUR, ring_of_four),
    "asynchronous": ({}, ONE, as_it_is),
    "asynchronous, whole": (
        {"whole_variables": True, "servers": 3, "dedicated_servers": True},
        ONE,
        as_it_is,
    ),
    "elastic-averaging": ({"period": 2}, ONE, elastic()),
    "elastic-averaging, ahead": ({"period": 2, "prefetch": 1}, ONE, elastic_ahead()),
    "elastic-averaging, neighbors": (
        {"centre": "neighbors", "period": 2, "neighbors": "complete"},
        THREE,
        None,
    ),
    "asynchronous, two devices": ({"workers": 1}, {}, as_it_is),
    "elastic-averaging, two devices": ({"period": 2, "workers": 1}, {}, elastic()),
    "backup-workers, two devices": (
        {"workers": 2, "servers": 1},
        FOUR | {"training__optimizer": "sgd"},
        mean_of_each,
    ),
    "stale-synchronous, two devices": (
        {"workers": 2, "bound": 1},
        FOUR | {"training__optimizer": "sgd"},
        None,
    ),
    "diloco, late": ({"period": 2, "overlap_steps": 1}, {}, late_outer_steps()),
    "downpour": ({"n_push": 2, "n_fetch": 3, "servers": 2}, THREE_NODES, None),
    "stale-synchronous": ({}, PLAIN, mean_of_each),
    "stale-synchronous, bound": ({"bound": 2}, PLAIN, None),
    "backup-workers": ({}, PLAIN, mean_of_each),
    "backup-workers, one": ({"backups": 1}, PLAIN, None),
    "sandblaster": ({"portions": 9}, PLAIN, mean_of_each),
    "sandblaster, two": ({"portions": 9, "n_push": 2}, THREE, None),
    "project-adam": (ADAM, PLAIN | ONE, a_push_behind()),
    "project-adam, LeNet": (
        ADAM | {"n_push": 2, "servers": 2, "copies": 2},
        PLAIN | THREE_NODES | LENET,
        None,
    ),
    "project-adam, whole": (
        ADAM | {"servers": 2, "whole_variables": True},
        PLAIN | ONE,
        a_push_behind(),
    ),
    "asynchronous-diloco": ({"period": 2, "quorum": 3}, THREE, outer_step_of_all()),
    "asynchronous-diloco, two": ({"quorum": 2, "grace": "1 ms"}, THREE, None),
    "gossip, ad-psgd": (
        {"exchange": "ad-psgd", "latency": "1 ms"},  # few exchanges to simulate
        THREE_NODES | {"cluster__nodes": 4, "batch__global": 16},
        None,
    ),
    "gossip, sgp": ({"exchange": "sgp"}, FOUR, one_after_the_other),
}


def plan_apart(scheme, keys, changes):
    own = {f"synchronization__{key}": value for key, value in keys.items()}
    return plan_of(MLP, synchronization__scheme=scheme, **own, **changes)


def replayed(plan, exchange):
    """Parameters on every device of the workers, which one process trains in turn."""
    model, devices = plan.build_model(), devices_each(plan)
    count = plan.world_size // devices
    networks = [network_of(plan) for _ in range(count)]
    optimizers = [make_optimizer(plan, list(net.parameters())) for net in networks]
    portions, wanted = devices * plan.num_microbatches, loss(model)
    for step in range(PERIODS * plan.synchronization.cycle_steps):
        batch = example_batch(model, plan.batch.global_, seed=step)
        inputs, targets = (values.chunk(count * portions) for values in batch)
        for worker, (network, optimizer) in enumerate(zip(networks, optimizers, strict=True)):
            optimizer.zero_grad()
            for n in range(worker * portions, (worker + 1) * portions):
                (wanted(network(inputs[n]), targets[n]) / portions).backward()
            optimizer.step()
        with torch.no_grad():
            tensors = [list(network.parameters()) for network in networks]
            rows = torch.stack([torch.cat([p.flatten() for p in t]) for t in tensors])
            for row, own in zip(exchange(rows, step + 1), tensors, strict=True):
                parts = row.split([p.numel() for p in own])
                for parameter, part in zip(own, parts, strict=True):
                    parameter.copy_(part.view_as(parameter))
    return [named_values(network) for network in networks for _ in range(devices)]


@pytest.fixture(scope="module")
def worlds():
    found = Worlds()
    yield found
    found.close()


@pytest.mark.parametrize("case", CASES)
def test_workers_learn_by_their_scheme_and_send_what_is_predicted(worlds, case):
    keys, changes, exchange = CASES[case]
    plan = plan_apart(case.partition(",")[0], keys, changes)
    refuse(plan)
    is_chance = exchange is None  # the order of pushes
    task = assign(
        prepare(own_plan(plan)),
        warm_up=WARM_UP,
        steps=1,
        keeps_parameters=True,
        is_profiled="bound" in keys,  # whose pushes are still under way then
    )
    reports = worlds.run(partial(train_apart, task, plan), num_processes(plan))
    if not is_chance:
        workers = reports[: plan.world_size]
        for report, right in zip(workers, replayed(plan, exchange), strict=True):
            assert deviation(report.trained, right) < ROUNDING
    measured = measured_of(plan, WARM_UP, reports)
    assert measured.ledger
    assert not Comparison(case, simulate(plan), measured).unequal


def test_slower_workers_do_fewer_steps_and_send_what_is_predicted(worlds):
    slow = {"cluster__stragglers": [{"nodes": [2], "slowdown": 2.0}]}
    keys = {"period": 4, "dynamic_steps": True, "servers": 1}
    plan = plan_apart("asynchronous-diloco", keys, PLAIN | THREE_NODES | slow)
    refuse(plan, is_timed=True)
    periods = unlike_periods(plan, 0)
    assert periods == (4, 4, 2)
    task = assign(prepare(own_plan(plan)), warm_up=1, steps=1, periods=periods)
    reports = worlds.run(partial(train_apart, task, plan), num_processes(plan))
    assert [len(report.losses) for report in reports[:3]] == [12, 12, 6]
    measured = measured_of(plan, 1, reports)
    assert not Comparison("", simulate(plan), measured).unequal


def copied(member, plan):
    """What a server, the third process or the fourth, has of the other's part."""
    groups = Groups(plan.parallelism.degrees, member.rank, "cpu")
    lines = connect_copies(plan, groups)
    if member.rank < plan.world_size:
        return {}
    copies = Copies(lines, sizes=(3, 3))
    for step in range(20):
        copies.tell(torch.full((3,), 100.0 * member.rank + step))
    copies.close()
    return {leader: kept.tolist() for leader, kept in copies.kept.items()}


def test_copies_of_a_part_end_as_it_does(worlds):
    keys = ADAM | {"servers": 2, "copies": 2}
    plan = plan_apart("project-adam", keys, {"training__optimizer": "sgd"})
    found = worlds.run(partial(copied, plan=plan), 4)
    assert found == [{}, {}, {1: [319.0] * 3}, {0: [219.0] * 3}]


def test_states_of_whole_variables_are_kept_in_the_order_of_parameters():
    keys = ADAM | {"servers": 3, "whole_variables": True}
    plan = plan_apart("asynchronous", keys | {"copies": None}, {})
    division = division_of(plan, 3)
    assert division.sizes == (544 + 330, 1056, 1056)
    rows = {"exp_avg": np.arange(2986.0), "step": np.array(7.0)}
    parts = [part_of(rows, division, server) for server in range(3)]
    assert (joined(parts, division)["exp_avg"] == rows["exp_avg"]).all()
    assert joined(parts, division)["step"] == 7


def mixed(member, plan):
    """Parameters of a worker that only exchanges them, before and after."""
    groups = Groups(plan.parallelism.degrees, member.rank, "cpu")
    own = torch.nn.Parameter(torch.tensor([1.0, 2.0]) * 4**member.rank)
    before = own.detach().clone()
    beside = Beside(plan.synchronization, [own], groups, 0)
    for step in range(20):
        beside(step + 1)
        time.sleep(0.01)
    beside.close()
    return before, own.detach()


def test_exchanges_beside_the_steps_keep_the_mean_and_bring_workers_together(worlds):
    plan = plan_apart("gossip", {"exchange": "ad-psgd"}, FOUR)
    before, after = map(torch.stack, zip(*worlds.run(partial(mixed, plan=plan), 4), strict=True))
    assert torch.allclose(before.mean(0), after.mean(0))
    assert (after.std(0) < before.std(0)).all()


def left_to_step(member, keys):
    """Parameters that are left to an optimizer after the passes of each step."""
    layers = [torch.nn.Linear(2, 2) for _ in range(3)]
    network = torch.nn.Sequential(*layers)
    optimizer = torch.optim.SGD(network.parameters(), lr=0.1)
    group = torch.distributed.group.WORLD
    means, left = LayerMeans(keys, layers, group, optimizer, passes=2), []
    for step in (1, 2):
        optimizer.zero_grad()
        for _ in range(2):
            network(torch.ones(1, 2)).sum().backward()
        left.append(sum(len(each["params"]) for each in optimizer.param_groups))
        optimizer.step()
        means(step)
    means.close()
    return left


def test_means_by_layer_begin_when_the_last_gradient_of_a_layer_is_there(worlds):
    plan = plan_apart("local-sgd", {"period": 2, "by_layer": True}, {})
    work = partial(left_to_step, keys=plan.synchronization)
    assert worlds.run(work, 2) == [[6, 0]] * 2


def added(member, writes):
    """Weights to which two threads have added 1 a hundred times each."""
    own = torch.nn.Parameter(torch.zeros(3))
    own.grad = -torch.ones(3)
    optimizer = torch.optim.SGD([own], lr=1.0)
    shared = SharedWeights(writes, [own], optimizer)
    for _ in range(100):
        with shared.step():
            optimizer.step()
    shared.close()
    return own.detach().clone()


@pytest.mark.parametrize("writes", ["free", "in-turn", "locked"])
def test_threads_write_the_same_weights_and_lose_nothing_if_they_wait(worlds, writes):
    one, other = worlds.run(partial(added, writes=writes), 2)
    assert (one == other).all()
    assert (one <= 200).all()
    assert (one > (0 if writes == "free" else 199)).all()


def test_threads_train_one_network_and_send_nothing(worlds):
    cores = {"cluster__device": "xeon-8180", "cluster__devices_per_node": 1}
    plan = plan_apart("hogwild", {}, {**cores, "cluster__cores": 2})
    refuse(plan)
    ready = as_processes(plan)
    task = assign(prepare(own_plan(ready)), warm_up=1, steps=3, keeps_parameters=True)
    reports = worlds.run(partial(train_apart, task, ready), num_processes(ready))
    one, other = (report.trained for report in reports)
    assert deviation(one, other) == 0
    assert deviation(one, named_values(network_of(plan))) > ROUNDING
    assert simulate(plan).run.exchanged == ledger_of(reports) == ()


@pytest.mark.parametrize("workers", [1, 2])
def test_threads_of_a_worker_learn_as_it_and_push_what_is_predicted(worlds, workers):
    cores = {"cluster__device": "xeon-8180", "cluster__cores": 2}
    nodes = THREE_NODES | {"cluster__nodes": workers, "batch__global": 16 * workers}
    changes = nodes | {"training__optimizer": "sgd"}
    plan = plan_apart("project-adam", ADAM | {"threads": True}, changes | cores)
    refuse(plan)
    ready = as_processes(plan)
    job = prepare(own_plan(ready))
    task = assign(job, warm_up=WARM_UP, steps=1, keeps_parameters=True)
    reports = worlds.run(partial(train_apart, task, ready), num_processes(ready))
    one, other = (report.trained for report in reports[:2])
    assert deviation(one, other) == 0
    if workers == 1:
        (right,) = replayed(plan_apart("project-adam", ADAM, changes), a_push_behind())
        learnt = deviation(named_values(network_of(plan)), right)
        # Off by an eighth each time that one begins before the other has written;
        # without one thread's gradients it would be a half.
        assert deviation(one, right) < 0.4 * learnt
    measured = measured_of(ready, WARM_UP, reports)
    assert not Comparison("", simulate(plan), measured).unequal


@pytest.mark.parametrize(
    ("scheme", "keys", "changes", "key"),
    [
        ("gossip", {}, {"parallelism__tensor": 2}, "workers"),
        ("diloco", {"by_layer": True, "overlap_steps": 1, "period": 2}, {}, "by_layer"),
        ("gossip", {"workers": 2}, FOUR, "workers"),
    ],
)
def test_what_is_not_run_of_a_scheme_is_refused_by_its_key(scheme, keys, changes, key):
    with pytest.raises(PlanError) as caught:
        refuse(plan_apart(scheme, keys, changes))
    assert [fault.key for fault in caught.value.faults] == [f"synchronization.{key}"]
