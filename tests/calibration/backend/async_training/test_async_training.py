"""Asynchronous and local-update schemes learn and communicate as their formulas predict.

The reference steps all workers in one process. Its exchange functions take a matrix with one row of
flattened weights per worker.
"""

import time
from dataclasses import replace
from functools import partial
from itertools import pairwise

import numpy as np
import pytest

torch = pytest.importorskip("torch")

from rehearsal import simulate  # noqa: E402
from rehearsal.calibration.backend.async_training.ad_psgd import AdPsgdExchange  # noqa: E402
from rehearsal.calibration.backend.async_training.hogwild import SharedWeights  # noqa: E402
from rehearsal.calibration.backend.async_training.layerwise_averaging import LayerwiseAverager  # noqa: E402
from rehearsal.calibration.backend.async_training.optimizer_state import (  # noqa: E402
    get_state_shard,
    merge_state_shards,
)
from rehearsal.calibration.backend.async_training.rank_main import train_async  # noqa: E402
from rehearsal.calibration.backend.async_training.server_replication import (  # noqa: E402
    ShardReplicator,
    connect_server_replicas,
)
from rehearsal.calibration.backend.async_training.server_sharding import build_server_sharding  # noqa: E402
from rehearsal.calibration.backend.async_training.step_timing import (  # noqa: E402
    dynamic_worker_periods,
    list_averaging_specs,
)
from rehearsal.calibration.backend.async_training.worker_plans import (  # noqa: E402
    build_local_plan,
    devices_per_worker,
    threads_as_processes,
)
from rehearsal.calibration.backend.communication.process_groups import ProcessGroups  # noqa: E402
from rehearsal.calibration.backend.measuring.measurement import aggregate_reports  # noqa: E402
from rehearsal.calibration.backend.models import build_module, get_loss_function, make_random_batch  # noqa: E402
from rehearsal.calibration.backend.parallelism.ddp import ReplicaGroup  # noqa: E402
from rehearsal.calibration.backend.parameter_servers.process_layout import num_processes  # noqa: E402
from rehearsal.calibration.backend.plan_support.plan_checks import check_runnable  # noqa: E402
from rehearsal.calibration.backend.plan_support.plan_key_support import can_push_buckets  # noqa: E402
from rehearsal.calibration.backend.training.optimizers import make_optimizer  # noqa: E402
from rehearsal.calibration.backend.training.training_task import build_comm_table, build_task  # noqa: E402
from rehearsal.calibration.backend.validating.validation import ExecutionComparison  # noqa: E402
from rehearsal.simulator.errors import PlanError  # noqa: E402
from rehearsal.simulator.planning.plan import Plan  # noqa: E402
from rehearsal.simulator.prediction.freeze import freeze_plan  # noqa: E402
from rehearsal.simulator.prediction.resolve import resolve_plan  # noqa: E402
from rehearsal.simulator.prediction.step.job import build_job  # noqa: E402
from rehearsal.simulator.prediction.workers.push_chunks import list_push_buckets  # noqa: E402
from rehearsal.simulator.prediction.workers.worker_neighbors import find_neighbors  # noqa: E402
from tests.calibration.backend.small_plans import MLP, make_plan  # noqa: E402
from tests.calibration.backend.timelines.timeline_law import train_async_with_law  # noqa: E402
from tests.oracles.reference_training import max_relative_error, params_to_numpy  # noqa: E402

TOLERANCE = 5e-6
WARM_UP = 2  # DDP needs two steps to rebuild its buckets
NUM_PERIODS = WARM_UP + 2


def local_sgd_reference(weights, step):
    """Average all workers' weights after every second step, as local SGD does."""
    return weights.mean(0).expand_as(weights) if step % 2 == 0 else weights


def post_local_sgd_reference(weights, step):
    """Apply post-local SGD: average after each step in one period of three, else every two."""
    return local_sgd_reference(weights, 2 if step % 6 == 1 else step)


def make_diloco_reference():
    """Build a DiLoCo exchange that updates one half of the weights after each step in turn."""
    global_weights, momentum = None, None

    def exchange(weights, step):
        nonlocal global_weights, momentum
        if global_weights is None:
            global_weights, momentum = INITIAL_WEIGHTS.clone(), torch.zeros_like(INITIAL_WEIGHTS)
        half = -(-weights.shape[1] // 2)
        due = slice(0, half) if step % 2 else slice(half, None)
        delta = global_weights[due] - weights[:, due].mean(0)
        momentum[due] = 0.9 * momentum[due] + delta
        global_weights[due] -= 0.7 * (delta + 0.9 * momentum[due])
        weights = weights.clone()
        weights[:, due] = global_weights[due]
        return weights

    return exchange


def make_layerwise_diloco_reference():
    """Build a DiLoCo exchange that updates the even and the odd layers on alternate steps."""
    layer_sizes = [fan_in * fan_out + fan_out for fan_in, fan_out in pairwise((16, 32, 32, 32, 10))]
    is_first_fragment = torch.cat([torch.full((n,), k % 2 == 0) for k, n in enumerate(layer_sizes)])
    global_weights, momentum = None, None

    def exchange(weights, step):
        nonlocal global_weights, momentum
        if global_weights is None:
            global_weights, momentum = INITIAL_WEIGHTS.clone(), torch.zeros_like(INITIAL_WEIGHTS)
        due = is_first_fragment if step % 2 else ~is_first_fragment
        delta = global_weights - weights.mean(0)
        momentum = torch.where(due, 0.9 * momentum + delta, momentum)
        global_weights = torch.where(
            due, global_weights - 0.7 * (delta + 0.9 * momentum), global_weights
        )
        return torch.where(due, global_weights, weights)

    return exchange


def hierarchical_sgd_reference(weights, step):
    """Hierarchical local SGD: pairs average every step, and all workers every second."""
    if step % 2 == 0:
        return weights.mean(0).expand_as(weights)
    return weights.view(2, 2, -1).mean(1).repeat_interleave(2, 0)


def wheel_gossip_reference(weights, step):
    """Average weights as D-PSGD does on a five-worker wheel: 1/5 per spoke, 1/4 on the rim."""
    del step
    hub, rim = weights[:1], weights[1:]
    rim_neighbors = (rim.roll(1, 0) + rim.roll(-1, 0)) / 4
    return torch.cat((weights.mean(0, keepdim=True), hub / 5 + rim_neighbors + 0.3 * rim))


def reordered_ring_gossip_reference(weights, step):
    """D-PSGD on the cycle of cables of a 2 x 2 mesh, which is 0-1-3-2."""
    order = [0, 1, 3, 2]
    return ring_gossip_reference(weights[order], step)[order]


def path_gossip_reference(weights, step):
    """D-PSGD on the cables of a 1 x 4 mesh: each has the Metropolis weight 1/3."""
    del step
    padded = torch.cat([weights[:1], weights, weights[-1:]])
    return (padded[:-2] + weights + padded[2:]) / 3


def ring_gossip_reference(weights, step):
    """D-PSGD on a ring: each worker averages with both neighbours."""
    del step
    return (weights + weights.roll(1, 0) + weights.roll(-1, 0)) / 3


def sgp_reference(weights, step):
    """Apply stochastic gradient push: average with the previous and next worker in turn."""
    return (weights + weights.roll(1 if step % 2 else -1, 0)) / 2


def single_worker_reference(weights, step):
    """Leave the weights unchanged, as a lone worker's server takes the same step as it does."""
    del step
    return weights


def make_easgd_reference():
    """Build a one-worker EASGD exchange of period two, whose worker moves one step late."""
    center, elastic_difference = INITIAL_WEIGHTS.clone(), torch.zeros_like(INITIAL_WEIGHTS)

    def exchange(weights, step):
        nonlocal center, elastic_difference
        weights, elastic_difference = (
            weights - elastic_difference,
            torch.zeros_like(elastic_difference),
        )
        if step % 2 == 0:
            elastic_difference = 0.9 * (weights[0] - center)
            center = center + elastic_difference
        return weights

    return exchange


def make_prefetched_easgd_reference():
    """EASGD with a center that is pulled one step early, after the last push."""
    center, elastic_difference = INITIAL_WEIGHTS.clone(), torch.zeros_like(INITIAL_WEIGHTS)
    pulled_center = INITIAL_WEIGHTS

    def exchange(weights, step):
        nonlocal center, elastic_difference, pulled_center
        weights, elastic_difference = (
            weights - elastic_difference,
            torch.zeros_like(elastic_difference),
        )
        if step % 2 == 0:
            elastic_difference = 0.9 * (weights[0] - pulled_center)
            center = center + elastic_difference
        else:
            pulled_center = center
        return weights

    return exchange


def make_overlapped_diloco_reference():
    """DiLoCo whose outer step is applied one step late, mixed half with local weights."""
    global_weights, momentum = INITIAL_WEIGHTS.clone(), torch.zeros_like(INITIAL_WEIGHTS)
    delta = None

    def exchange(weights, step):
        nonlocal global_weights, momentum, delta
        if step % 2 == 0:
            delta = global_weights - weights.mean(0)
        elif delta is not None:
            momentum = 0.9 * momentum + delta
            global_weights = global_weights - 0.7 * (delta + 0.9 * momentum)
            weights = global_weights + (weights - global_weights) / 2
        return weights

    return exchange


def synchronous_reference(weights, step):
    """Average all workers' weights after every step, which equals synchronous SGD."""
    del step
    return weights.mean(0).expand_as(weights)


def make_async_diloco_reference():
    """Build an asynchronous DiLoCo exchange whose outer step waits for all workers."""
    global_weights, momentum = INITIAL_WEIGHTS.clone(), torch.zeros_like(INITIAL_WEIGHTS)

    def exchange(weights, step):
        nonlocal global_weights, momentum
        if step % 2:
            return weights
        delta = global_weights - weights.mean(0)
        momentum = 0.9 * momentum + delta
        global_weights = global_weights - 0.7 * (delta + 0.9 * momentum)
        return global_weights.expand_as(weights)

    return exchange


def make_project_adam_reference():
    """Build the exchange of one Project Adam worker, which loads pulled weights a step late."""
    previous_weights, server_weights, pulled_weights = INITIAL_WEIGHTS, INITIAL_WEIGHTS, None

    def exchange(weights, step):
        nonlocal previous_weights, server_weights, pulled_weights
        del step
        server_weights = server_weights + weights[0] - previous_weights
        previous_weights = weights[0] if pulled_weights is None else pulled_weights
        pulled_weights = server_weights
        return previous_weights[None]

    return exchange


def build_network(plan):
    return build_module(plan.build_model())


INITIAL_WEIGHTS = torch.cat(
    [p.detach().flatten() for p in build_network(make_plan(MLP)).parameters()]
)
ONE_DEVICE, FOUR_DEVICES = ({"cluster__gpus_per_node": num_devices} for num_devices in (1, 4))
THREE_NODES = {
    "batch__global": 18,
    "cluster__nodes": 3,
    "cluster__gpus_per_node": 1,
    "cluster__network": {"link": "ethernet-10"},
}
FOUR_NODE_MESH = THREE_NODES | {
    "cluster__nodes": 4,
    "batch__global": 16,
    "cluster__network__topology": "mesh",
}
THREE_DEVICES = {"cluster__gpus_per_node": 3, "batch__global": 18}
THREE_DEVICES_SGD = {**THREE_DEVICES, "training__optimizer": "sgd"}
LENET = {"model__name": "lenet-5", "model__family": None, "model__widths": None}
PROJECT_ADAM = {
    "server_device": "xeon-e5-2670",
    "dedicated_servers": True,
    "servers": 1,
    "copies": 1,
}
BUCKETS = {"bucket": "1 kB"}
CASES = {
    "local-sgd": ({"period": 2}, {}, local_sgd_reference),
    "local-sgd, by layer": ({"period": 2, "by_layer": True}, {}, local_sgd_reference),
    "diloco, by layer": (
        {"period": 2, "by_layer": True, "fragments": 2},
        {},
        make_layerwise_diloco_reference(),
    ),
    "local-sgd, on cables": ({"period": 2}, FOUR_NODE_MESH, local_sgd_reference),
    "local-sgd, three nodes on cables": (
        {"period": 2, "workers": 2, "ring_order": [0, 2, 1, 3, 5, 4]},
        FOUR_NODE_MESH | {"cluster__nodes": 6, "batch__global": 24},
        local_sgd_reference,
    ),
    "local-sgd, post-local": (
        {"period": 2, "synchronous_share": 0.3333},
        {},
        post_local_sgd_reference,
    ),
    "local-sgd, hierarchical": (
        {"groups": 2, "global_period": 2},
        FOUR_DEVICES,
        hierarchical_sgd_reference,
    ),
    "diloco": ({"period": 2, "fragments": 2}, {}, make_diloco_reference()),
    "local-sgd, two devices": ({"period": 2, "workers": 2}, FOUR_DEVICES, local_sgd_reference),
    "diloco, two devices": (
        {"period": 2, "workers": 2, "fragments": 2},
        FOUR_DEVICES,
        make_diloco_reference(),
    ),
    "gossip, wheel": (
        {"neighbors": "wheel"},
        {"cluster__gpus_per_node": 5, "batch__global": 20},
        wheel_gossip_reference,
    ),
    "gossip, ring": ({"neighbors": "ring"}, FOUR_DEVICES, ring_gossip_reference),
    "gossip, ring on cables": ({}, FOUR_NODE_MESH, reordered_ring_gossip_reference),
    "gossip, topology": (
        {"neighbors": "topology"},
        FOUR_NODE_MESH | {"cluster__network__shape": [1, 4]},
        path_gossip_reference,
    ),
    "asynchronous": ({}, ONE_DEVICE, single_worker_reference),
    "asynchronous, whole variables": (
        {"whole_variables": True, "servers": 3, "dedicated_servers": True},
        ONE_DEVICE,
        single_worker_reference,
    ),
    "elastic-averaging": ({"period": 2}, ONE_DEVICE, make_easgd_reference()),
    "elastic-averaging, prefetch": (
        {"period": 2, "prefetch": 1},
        ONE_DEVICE,
        make_prefetched_easgd_reference(),
    ),
    "elastic-averaging, neighbors": (
        {"centre": "neighbors", "period": 2, "neighbors": "complete"},
        THREE_DEVICES,
        None,
    ),
    "asynchronous, two devices": ({"workers": 1}, {}, single_worker_reference),
    "elastic-averaging, two devices": ({"period": 2, "workers": 1}, {}, make_easgd_reference()),
    "backup-workers, two devices": (
        {"workers": 2, "servers": 1},
        FOUR_DEVICES | {"training__optimizer": "sgd"},
        synchronous_reference,
    ),
    "stale-synchronous, two devices": (
        {"workers": 2, "bound": 1},
        FOUR_DEVICES | {"training__optimizer": "sgd"},
        None,
    ),
    "diloco, overlapped": (
        {"period": 2, "overlap_steps": 1},
        {},
        make_overlapped_diloco_reference(),
    ),
    "downpour": ({"n_push": 2, "n_fetch": 3, "servers": 2}, THREE_NODES, None),
    "stale-synchronous": ({}, THREE_DEVICES_SGD, synchronous_reference),
    "stale-synchronous, bound": ({"bound": 2}, THREE_DEVICES_SGD, None),
    "backup-workers": ({}, THREE_DEVICES_SGD, synchronous_reference),
    "backup-workers, one backup": ({"backups": 1}, THREE_DEVICES_SGD, None),
    "backup-workers, buckets": (
        BUCKETS | {"servers": 2},
        THREE_NODES | {"training__optimizer": "sgd"},
        synchronous_reference,
    ),
    "stale-synchronous, buckets": (
        BUCKETS | {"servers": 2, "whole_variables": True},
        THREE_NODES | {"training__optimizer": "sgd"},
        synchronous_reference,
    ),
    "stale-synchronous, bound and buckets": (BUCKETS | {"bound": 2}, THREE_DEVICES_SGD, None),
    "downpour, compressed buckets": (
        BUCKETS | {"n_push": 2, "n_fetch": 3, "servers": 2, "compression": "top-k"},
        THREE_NODES,
        None,
    ),
    "sandblaster": ({"portions": 9}, THREE_DEVICES_SGD, synchronous_reference),
    "sandblaster, two items per push": ({"portions": 9, "n_push": 2}, THREE_DEVICES, None),
    "project-adam": (PROJECT_ADAM, THREE_DEVICES_SGD | ONE_DEVICE, make_project_adam_reference()),
    "project-adam, LeNet": (
        PROJECT_ADAM | {"n_push": 2, "servers": 2, "copies": 2},
        THREE_DEVICES_SGD | THREE_NODES | LENET,
        None,
    ),
    "project-adam, whole variables": (
        PROJECT_ADAM | {"servers": 2, "whole_variables": True},
        THREE_DEVICES_SGD | ONE_DEVICE,
        make_project_adam_reference(),
    ),
    "asynchronous-diloco": (
        {"period": 2, "quorum": 3},
        THREE_DEVICES,
        make_async_diloco_reference(),
    ),
    "asynchronous-diloco, quorum of 2": ({"quorum": 2, "grace": "1 ms"}, THREE_DEVICES, None),
    "gossip, ad-psgd": (
        {"exchange": "ad-psgd", "latency": "1 ms"},  # keeps the simulation short
        THREE_NODES | {"cluster__nodes": 4, "batch__global": 16},
        None,
    ),
    "gossip, sgp": ({"exchange": "sgp"}, FOUR_DEVICES, sgp_reference),
}


def make_scheme_plan(scheme, sync_keys, overrides):
    sync_overrides = {f"synchronization__{key}": value for key, value in sync_keys.items()}
    return make_plan(MLP, synchronization__scheme=scheme, **sync_overrides, **overrides)


def train_reference(plan, exchange):
    """Train all workers in one process, and return the parameters of every device."""
    model, devices_per_replica = plan.build_model(), devices_per_worker(freeze_plan(plan))
    num_workers = plan.world_size // devices_per_replica
    networks = [build_network(plan) for _ in range(num_workers)]
    optimizers = [make_optimizer(freeze_plan(plan), list(net.parameters())) for net in networks]
    microbatches_per_worker, loss_fn = (
        devices_per_replica * plan.num_microbatches,
        get_loss_function(model),
    )
    for step in range(NUM_PERIODS * plan.synchronization.cycle_steps):
        batch = make_random_batch(model, plan.batch.global_, seed=step)
        inputs, targets = (tensor.chunk(num_workers * microbatches_per_worker) for tensor in batch)
        for worker, (network, optimizer) in enumerate(zip(networks, optimizers, strict=True)):
            optimizer.zero_grad()
            for microbatch in range(
                worker * microbatches_per_worker, (worker + 1) * microbatches_per_worker
            ):
                (
                    loss_fn(network(inputs[microbatch]), targets[microbatch])
                    / microbatches_per_worker
                ).backward()
            optimizer.step()
        with torch.no_grad():
            parameters_by_worker = [list(network.parameters()) for network in networks]
            weights = torch.stack(
                [
                    torch.cat([p.flatten() for p in parameters])
                    for parameters in parameters_by_worker
                ]
            )
            for worker_weights, worker_parameters in zip(
                exchange(weights, step + 1), parameters_by_worker, strict=True
            ):
                chunks = worker_weights.split([p.numel() for p in worker_parameters])
                for parameter, chunk in zip(worker_parameters, chunks, strict=True):
                    parameter.copy_(chunk.view_as(parameter))
    return [params_to_numpy(network) for network in networks for _ in range(devices_per_replica)]


@pytest.mark.parametrize("case", CASES)
def test_async_scheme_learns_the_reference_weights_and_sends_the_predicted_messages(worlds, case):
    sync_keys, overrides, exchange = CASES[case]
    plan = make_scheme_plan(case.partition(",")[0], sync_keys, overrides)
    check_runnable(freeze_plan(plan))
    is_nondeterministic = exchange is None  # depends on the order of pushes
    job = build_job(build_local_plan(freeze_plan(plan)))
    task = build_task(
        job,
        push_buckets=tuple(list_push_buckets(job)) if can_push_buckets(plan) else (),
        warm_up=WARM_UP,
        steps=1,
        return_parameters=True,
        is_profiled="bound" in sync_keys,  # profile with pushes in flight
    )
    task = replace(task, all_reduce_specs=list_averaging_specs(freeze_plan(plan), 0))
    assert (len(task.push_buckets) > 1) == ("bucket" in sync_keys)
    averages_on_cables = case.endswith("on cables") and plan.synchronization.all_reduces_parameters
    assert bool(task.all_reduce_specs) == averages_on_cables
    reports = train_async_with_law(worlds, task, freeze_plan(plan))
    if not is_nondeterministic:
        worker_reports = reports[: plan.world_size]
        for report, expected in zip(worker_reports, train_reference(plan, exchange), strict=True):
            assert max_relative_error(report.trained_parameters, expected) < TOLERANCE
    measured = aggregate_reports(freeze_plan(plan), WARM_UP, reports)
    assert measured.comm_table
    assert not ExecutionComparison(case, simulate(plan), measured).comm_mismatches


def test_dynamic_steps_give_a_slow_worker_fewer_local_steps_per_period(worlds):
    straggler = {"cluster__stragglers": [{"nodes": [2], "slowdown": 2.0}]}
    sync_keys = {"period": 4, "dynamic_steps": True, "servers": 1}
    plan = make_scheme_plan(
        "asynchronous-diloco", sync_keys, THREE_DEVICES_SGD | THREE_NODES | straggler
    )
    check_runnable(freeze_plan(plan), is_timed=True)
    periods = dynamic_worker_periods(freeze_plan(plan), 0)
    assert periods == (4, 4, 2)
    task = build_task(
        build_job(build_local_plan(freeze_plan(plan))), warm_up=1, steps=1, periods=periods
    )
    reports = train_async_with_law(worlds, task, freeze_plan(plan))
    assert [len(report.losses) for report in reports[:3]] == [12, 12, 6]
    measured = aggregate_reports(freeze_plan(plan), 1, reports)
    assert not ExecutionComparison("", simulate(plan), measured).comm_mismatches


def replicate_shard(rank_context, plan):
    """Return a server's backup of the other server's parameter shard; empty on workers."""
    groups = ProcessGroups(plan.parallelism.parallel_dims, rank_context.rank, "cpu")
    connections = connect_server_replicas(freeze_plan(plan), groups)
    if rank_context.rank < plan.world_size:
        return {}
    replicator = ShardReplicator(connections, shard_sizes=(3, 3))
    for step in range(20):
        replicator.publish(torch.full((3,), 100.0 * rank_context.rank + step))
    replicator.close()
    return {primary: replica.tolist() for primary, replica in replicator.replicas.items()}


def test_each_server_backup_ends_with_the_other_servers_latest_shard(worlds):
    sync_keys = PROJECT_ADAM | {"servers": 2, "copies": 2}
    plan = make_scheme_plan("project-adam", sync_keys, {"training__optimizer": "sgd"})
    replicas = worlds.run(partial(replicate_shard, plan=plan), 4)
    assert replicas == [{}, {}, {1: [319.0] * 3}, {0: [219.0] * 3}]


def test_optimizer_state_is_unchanged_after_sharding_across_servers_and_merging():
    sync_keys = PROJECT_ADAM | {"servers": 3, "whole_variables": True}
    plan = make_scheme_plan("asynchronous", sync_keys | {"copies": None}, {})
    sharding = build_server_sharding(freeze_plan(plan), 3)
    assert sharding.shard_sizes == (544 + 330, 1056, 1056)
    flat_state = {"exp_avg": np.arange(2986.0), "step": np.array(7.0)}
    shards = [get_state_shard(flat_state, sharding, server) for server in range(3)]
    assert (merge_state_shards(shards, sharding)["exp_avg"] == flat_state["exp_avg"]).all()
    assert merge_state_shards(shards, sharding)["step"] == 7


def run_ad_psgd_without_training(rank_context, plan):
    """Return a worker's parameters before and after exchanges without training."""
    groups = ProcessGroups(plan.parallelism.parallel_dims, rank_context.rank, "cpu")
    parameter = torch.nn.Parameter(torch.tensor([1.0, 2.0]) * 4**rank_context.rank)
    before = parameter.detach().clone()
    exchange = AdPsgdExchange([parameter], groups, find_neighbors(freeze_plan(plan), 4, 0), 0)
    for step in range(20):
        exchange(step + 1)
        time.sleep(0.01)
    exchange.close()
    return before, parameter.detach()


def test_ad_psgd_preserves_the_mean_and_reduces_the_variance(worlds):
    plan = make_scheme_plan("gossip", {"exchange": "ad-psgd"}, FOUR_DEVICES)
    before, after = map(
        torch.stack,
        zip(*worlds.run(partial(run_ad_psgd_without_training, plan=plan), 4), strict=True),
    )
    assert torch.allclose(before.mean(0), after.mean(0))
    assert (after.std(0) < before.std(0)).all()


def count_parameters_left_to_step(rank_context, sync_keys):
    """Count the parameters that layer-wise averaging has not yet updated after backward."""
    layers = [torch.nn.Linear(2, 2) for _ in range(3)]
    network = torch.nn.Sequential(*layers)
    optimizer = torch.optim.SGD(network.parameters(), lr=0.1)
    group = ReplicaGroup(torch.distributed.group.WORLD)
    averager, counts_by_step = (
        LayerwiseAverager(sync_keys, layers, group, optimizer, num_microbatches=2),
        [],
    )
    for step in (1, 2):
        optimizer.zero_grad()
        for _ in range(2):
            network(torch.ones(1, 2)).sum().backward()
        counts_by_step.append(
            sum(len(param_group["params"]) for param_group in optimizer.param_groups)
        )
        optimizer.step()
        averager(step)
    averager.close()
    return counts_by_step


def test_layerwise_averaging_steps_each_layer_during_backward(worlds):
    plan = make_scheme_plan("local-sgd", {"period": 2, "by_layer": True}, {})
    rank_fn = partial(count_parameters_left_to_step, sync_keys=plan.synchronization)
    assert worlds.run(rank_fn, 2) == [[6, 0]] * 2


def increment_shared_weights(rank_context, writes):
    """Return the shared weights after each thread has added 1 a hundred times."""
    parameter = torch.nn.Parameter(torch.zeros(3))
    parameter.grad = -torch.ones(3)
    optimizer = torch.optim.SGD([parameter], lr=1.0)
    shared_weights = SharedWeights(writes, [parameter], optimizer)
    for _ in range(100):
        with shared_weights.step_context():
            optimizer.step()
    shared_weights.close()
    return parameter.detach().clone()


@pytest.mark.parametrize("writes", ["free", "in-turn", "locked"])
def test_hogwild_loses_no_updates_with_a_lock_or_write_order(worlds, writes):
    rank0_weights, rank1_weights = worlds.run(partial(increment_shared_weights, writes=writes), 2)
    assert (rank0_weights == rank1_weights).all()
    assert (rank0_weights <= 200).all()
    assert (rank0_weights > (0 if writes == "free" else 199)).all()


def test_hogwild_threads_share_weights_and_send_nothing(worlds):
    cpu_overrides = {"cluster__device": "xeon-8180", "cluster__gpus_per_node": 1}
    plan = make_scheme_plan("hogwild", {}, {**cpu_overrides, "cluster__cores": 2})
    check_runnable(freeze_plan(plan))
    process_plan = threads_as_processes(freeze_plan(plan))
    task = build_task(
        build_job(build_local_plan(process_plan)), warm_up=1, steps=3, return_parameters=True
    )
    reports = train_async_with_law(worlds, task, process_plan)
    rank0_parameters, rank1_parameters = (report.trained_parameters for report in reports)
    assert max_relative_error(rank0_parameters, rank1_parameters) == 0
    assert max_relative_error(rank0_parameters, params_to_numpy(build_network(plan))) > TOLERANCE
    assert simulate(plan).run.exchanges_per_period == build_comm_table(reports) == ()


@pytest.mark.parametrize("num_workers", [1, 2])
def test_project_adam_threads_learn_like_one_worker_and_send_the_predicted_pushes(
    worlds, num_workers
):
    cpu_overrides = {"cluster__device": "xeon-8180", "cluster__cores": 2}
    node_overrides = THREE_NODES | {
        "cluster__nodes": num_workers,
        "batch__global": 16 * num_workers,
    }
    overrides = node_overrides | {"training__optimizer": "sgd"}
    plan = make_scheme_plan(
        "project-adam", PROJECT_ADAM | {"threads": True}, overrides | cpu_overrides
    )
    check_runnable(freeze_plan(plan))
    process_plan = threads_as_processes(freeze_plan(plan))
    job = build_job(build_local_plan(process_plan))
    task = build_task(job, warm_up=WARM_UP, steps=1, return_parameters=True)
    reports = worlds.run(partial(train_async, task, process_plan), num_processes(process_plan))
    thread0_parameters, thread1_parameters = (report.trained_parameters for report in reports[:2])
    assert max_relative_error(thread0_parameters, thread1_parameters) == 0
    if num_workers == 1:
        (expected,) = train_reference(
            make_scheme_plan("project-adam", PROJECT_ADAM, overrides), make_project_adam_reference()
        )
        update_size = max_relative_error(params_to_numpy(build_network(plan)), expected)
        # Each race between the two threads adds an error of 1/8. Losing one thread's gradients
        # would give 1/2.
        assert max_relative_error(thread0_parameters, expected) < 0.4 * update_size
    measured = aggregate_reports(process_plan, WARM_UP, reports)
    assert not ExecutionComparison("", simulate(plan), measured).comm_mismatches


@pytest.mark.parametrize(
    ("scheme", "sync_keys", "overrides", "key"),
    [
        ("gossip", {}, {"parallelism__tensor": 2}, "workers"),
        ("diloco", {"by_layer": True, "overlap_steps": 1, "period": 2}, {}, "by_layer"),
        ("gossip", {"workers": 2}, FOUR_DEVICES, "workers"),
    ],
)
def test_unsupported_async_setting_raises_an_error_that_names_its_plan_key(
    scheme, sync_keys, overrides, key
):
    with pytest.raises(PlanError) as caught:
        check_runnable(freeze_plan(make_scheme_plan(scheme, sync_keys, overrides)))
    assert [issue.key for issue in caught.value.faults] == [f"synchronization.{key}"]


def test_async_worker_resolves_the_same_microbatch_size_as_the_prediction():
    """A worker's 64 sequences do not fit on a V100 as one micro-batch."""
    plan = Plan.from_mapping(
        {
            "model": {"family": "gpt", "layers": 12, "hidden": 768, "heads": 12}
            | {"sequence_length": 1024, "vocabulary": 50304},
            "batch": {"global": 128},
            "cluster": {"device": "v100", "nodes": 1, "gpus_per_node": 2, "fabric": "nvlink-2"},
            "training": {"precision": "fp32"},
            "synchronization": {"scheme": "local-sgd", "period": 2},
        }
    )
    local_plan = build_local_plan(resolve_plan(plan))
    assert local_plan.batch.micro == simulate(plan).memory_plan.batch.micro
    assert local_plan.batch.micro < local_plan.source.replace().batch.micro
