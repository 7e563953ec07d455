"""Plans whose workers are apart: which are run, and what each worker does by itself."""

from __future__ import annotations

from collections.abc import Iterator

from rehearsal.simulator.errors import Fault
from rehearsal.simulator.planning.node_devices import EVEN
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.workers import is_model_parallel, threads_on, workers_on
from rehearsal.simulator.prediction.runs.own_steps import worker_plan
from rehearsal.simulator.prediction.runs.schemes.table import SCHEMES

_BEYOND = "is not supported in real runs yet (only in simulation)"
_UNBALANCED = ("wheel", "random")  # some workers send more often than others


def own_plan(whole: Plan) -> Plan:
    """Plan of what each worker, or each of its threads, does by itself."""
    keys = whole.synchronization
    workers = workers_on(whole.cluster, keys.workers or whole.parallelism.data)
    has_optimizer = SCHEMES[keys.scheme].has_optimizer
    own = worker_plan(whole.replace(EVEN), workers, has_optimizer=has_optimizer)
    return own_plan(own) if keys.threads else own


def as_processes(whole: Plan) -> Plan:
    """A plan whose threads, if it has such, are devices with one core each."""
    keys, cluster = whole.synchronization, whole.build_cluster()
    if not keys.has_threads:
        return whole
    workers = {"synchronization.workers": keys.workers or whole.parallelism.data}
    return whole.replace(
        {
            **(workers if keys.threads else {}),
            "cluster.devices_per_node": threads_on(cluster).count // cluster.num_nodes,
            "cluster.cores": 1,
            "cluster.fabric": "qpi",
            "parallelism.data": None,
        }
    )


def devices_each(whole: Plan) -> int:
    """Devices of a worker: they sum gradients in every step, or are its threads [1]."""
    count = whole.synchronization.workers or whole.parallelism.data
    return whole.world_size // count


def has_shards(whole: Plan) -> bool:
    """Whether the devices of a worker hold different parts of the model or sample."""
    is_several = devices_each(whole) > 1 and not whole.synchronization.threads
    return is_several and is_model_parallel(whole.parallelism)


def spared(whole: Plan) -> range:
    """Ranks of workers that others go on without if they end.

    Those with several devices end with any of these, and so does the run.
    """
    keys = whole.synchronization
    is_free = keys.has_central_servers or keys.exchanges_in_background
    is_free = is_free and devices_each(whole) == 1
    return range(whole.world_size if is_free else 0)


def apart_faults(whole: Plan) -> Iterator[Fault]:
    """What is not run of a plan whose workers are apart."""
    keys = whole.synchronization
    yield from _device_faults(whole)
    servers = keys.servers or whole.cluster.nodes
    is_sharded = keys.has_central_servers and servers > 1
    if whole.training.optimizer == "lbfgs" and is_sharded and keys.scheme != "sandblaster":
        problem = f"L-BFGS sharded across {servers} asynchronous servers {_BEYOND}"
        remedy = "set it to 1, use sandblaster, or choose another optimizer"
        involved = ("training.optimizer",)
        yield Fault("synchronization.servers", problem, remedy, involves=involved)
    if keys.by_layer:
        yield from _layer_faults(whole)
    if keys.spec.servers_multiply:
        yield from _vector_faults(whole)
    if keys.scheme == "gossip" and keys.prefetch:
        problem = f"overlapping the gossip exchange with the training step {_BEYOND}"
        yield Fault("synchronization.prefetch", problem, "set it to 0")
    if keys.exchange == "sgp" and keys.neighbors in _UNBALANCED:
        problem = f"SGP on a {keys.neighbors} graph, where workers have unequal weights, "
        remedy = "allowed: ring, exponential, complete"
        yield Fault("synchronization.neighbors", problem + _BEYOND, remedy)


def _device_faults(whole: Plan) -> Iterator[Fault]:
    """What is not run of workers with several devices."""
    devices, mesh = devices_each(whole), whole.parallelism
    if devices == 1 or whole.synchronization.threads:
        return
    key, keys = "synchronization.workers", whole.synchronization
    is_central = keys.centre == "servers"
    is_supported = keys.spec.runs_multi_device or keys.scheme == "sandblaster"
    if not (is_supported and is_central):
        problem = f"{keys.scheme} with {devices} devices per worker {_BEYOND}"
        yield Fault(key, problem, "use one device per worker")
    is_sharded = has_shards(whole)
    others = {
        "parallelism.layers": bool(mesh.layers),
        "parallelism.zero": mesh.zero in {1, 2},
        "parallelism.context": mesh.context > 1 and keys.scheme == "sandblaster",
        "synchronization.groups": is_sharded and keys.global_period > 1,
        "synchronization.compression": is_sharded and keys.compression is not None,
    }
    for name in (name for name, is_there in others.items() if is_there):
        problem = f"this setting in a worker of {devices} devices {_BEYOND}"
        remedy = "use 0 or 3" if name == "parallelism.zero" else "remove it"
        yield Fault(name, problem, f"{remedy}, or use one device per worker")


def _layer_faults(whole: Plan) -> Iterator[Fault]:
    """What is not run beside means that cross the network layer by layer."""
    keys, key = whole.synchronization, "synchronization.by_layer"
    beside = {
        "multi-device workers": devices_each(whole) > 1,
        "synchronous_share": keys.synchronous_share > 0,
        "global_period": keys.global_period > 1,
        "overlap_steps": keys.overlap_steps > 0,
        "L-BFGS": whole.training.optimizer == "lbfgs",
    }
    for name in (name for name, is_there in beside.items() if is_there):
        yield Fault(
            key, f"layer-wise parameter averaging combined with {name} {_BEYOND}", "remove the key"
        )


def _vector_faults(whole: Plan) -> Iterator[Fault]:
    """What is not run of Project Adam."""
    model = whole.build_model()
    if any(layer.tied_to is not None for layer in model.layers):
        problem = f"sending gradient factors for the tied weights of {model.name} "
        remedy = "choose a model without tied weights"
        yield Fault("synchronization.scheme", problem + _BEYOND, remedy)
    if whole.parallelism.recompute != "none":
        problem = "sending gradient factors with activation checkpointing "
        yield Fault("parallelism.recompute", problem + _BEYOND, 'set it to "none"')
