"""Runs all validation rules that involve several keys of a plan."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import NamedTuple

from rehearsal.models.model import Model
from rehearsal.simulator.cost_models.collectives.table import TABLE
from rehearsal.simulator.errors import Fault
from rehearsal.simulator.planning.building import build_model
from rehearsal.simulator.planning.micro_batches import settled_batch
from rehearsal.simulator.planning.rules.cluster import cluster_faults, machine_faults
from rehearsal.simulator.planning.rules.compression import (
    compression_faults,
    node_faults,
    replicas_on_node,
)
from rehearsal.simulator.planning.rules.layers import layer_faults
from rehearsal.simulator.planning.rules.model import model_faults
from rehearsal.simulator.planning.rules.node import order_faults
from rehearsal.simulator.planning.rules.node_file import node_file_faults
from rehearsal.simulator.planning.rules.number_formats import (
    fixed_point_faults,
    precision_faults,
    scale_faults,
)
from rehearsal.simulator.planning.rules.pipeline import (
    batch_faults,
    neighbour_faults,
    schedule_faults,
    sending_faults,
    stage_faults,
)
from rehearsal.simulator.planning.rules.run import run_faults
from rehearsal.simulator.planning.rules.sample_lengths import length_faults
from rehearsal.simulator.planning.rules.servers import host_faults, server_faults
from rehearsal.simulator.planning.rules.sharding import (
    kept_faults,
    offload_faults,
    profiled_faults,
    sharding_faults,
)
from rehearsal.simulator.planning.rules.splits import (
    data_degree,
    degree_faults,
    group_faults,
    recompute_faults,
    tensor_faults,
)
from rehearsal.simulator.planning.rules.synchronization import (
    centre_faults,
    fragment_faults,
    portion_faults,
    scheme_faults,
    worker_faults,
    worker_group_faults,
)
from rehearsal.simulator.planning.rules.tokens import context_faults, expert_faults
from rehearsal.simulator.planning.tables.index import (
    DERIVED,
    BatchSection,
    ClusterSection,
    DeviceStepSection,
    ModelSection,
    ParallelismSection,
    RunSection,
    Section,
    StageTimesSection,
    SynchronizationSection,
    TrainingSection,
)
from rehearsal.simulator.planning.tables.value_types import MAX_DEVICES


class Sections(NamedTuple):
    """The sections of a plan that are valid in themselves; None for the others."""

    model: ModelSection | None = None
    batch: BatchSection | None = None
    parallelism: ParallelismSection | None = None
    training: TrainingSection | None = None
    synchronization: SynchronizationSection | None = None
    stage_times: StageTimesSection | None = None
    device_step: DeviceStepSection | None = None
    cluster: ClusterSection | None = None
    run: RunSection | None = None


def faults_between(sections: Mapping[str, Section | str]) -> list[Fault]:
    """Faults between the `sections` that are there, all at once."""
    known = {name: sections[name] for name in Sections._fields if name in sections}
    there = Sections(**known)  # type: ignore[arg-type]  # by name
    found: list[Fault] = []
    if there.run:
        found += run_faults(there.run)
    cluster = there.cluster
    if cluster and cluster.topology_file is not None and (wrong := list(node_file_faults(cluster))):
        found += [*cluster_faults(cluster), *wrong]
        there = there._replace(cluster=None)  # whose size is not known
    return [*found, *_faults(there)]


def _faults(sections: Sections) -> Iterator[Fault]:
    model = None
    if sections.model:
        wrong = list(model_faults(sections.model))
        yield from wrong
        if not wrong:
            model = build_model(sections.model)
    if model and sections.synchronization:
        yield from fragment_faults(sections.synchronization, model)
    if sections.cluster:
        in_cluster = list(cluster_faults(sections.cluster))
        in_cluster = in_cluster or list(machine_faults(sections.cluster))
        yield from in_cluster
        if sections.synchronization and not in_cluster:
            yield from host_faults(sections.synchronization, sections.cluster)
    if sections.cluster and sections.synchronization:
        order = sections.synchronization.ring_order
        yield from order_faults(order, sections.cluster.nodes)
    if sections.training:
        yield from _training_faults(sections.training, sections)
    yield from _server_and_time_faults(sections)
    if sections.parallelism:
        yield from _mesh_faults(sections.parallelism, sections)
        if model:
            devices = sections.cluster.num_devices if sections.cluster else None
            yield from stage_faults(sections.parallelism, model, devices)
            yield from tensor_faults(sections.parallelism, model, devices)
            yield from recompute_faults(sections.parallelism, model)
            yield from context_faults(sections.parallelism, model, devices)
            yield from expert_faults(sections.parallelism, model, devices)
            yield from _layer_faults(sections.parallelism, model, sections)


def _training_faults(training: TrainingSection, sections: Sections) -> Iterator[Fault]:
    """Faults in number formats, in launches and in a framework's sends."""
    if training.launch_blocking and training.cuda_graph:
        problem = "cannot be combined with a CUDA graph, which is launched as a whole"
        remedy, involves = "set cuda_graph = false", ("training.cuda_graph",)
        yield Fault("training.launch_blocking", problem, remedy, involves=involves)
    yield from kept_faults(training)
    yield from offload_faults(training, sections.parallelism)
    if sections.cluster:
        yield from precision_faults(training, sections.cluster)
    yield from fixed_point_faults(training)
    if sections.model:
        yield from scale_faults(sections.model, training)
    if sections.parallelism:
        yield from sending_faults(sections.parallelism, training)


def _layer_faults(
    parallelism: ParallelismSection, model: Model, sections: Sections
) -> Iterator[Fault]:
    """Faults in sample lengths and in per-layer settings."""
    if sections.batch:
        yield from length_faults(sections.batch, model)
    cluster = sections.cluster
    data = data_degree(parallelism, cluster) if cluster else None
    batch = sections.batch and settled_batch(sections.batch, parallelism, data)
    yield from layer_faults(parallelism, model, batch, data)


def _server_and_time_faults(sections: Sections) -> Iterator[Fault]:
    if sections.synchronization:
        yield from scheme_faults(sections.synchronization)
        yield from centre_faults(sections.synchronization)
        yield from compression_faults(
            sections.synchronization, sections.parallelism, sections.training
        )
        yield from server_faults(
            sections.synchronization, sections.parallelism, sections.cluster, sections.stage_times
        )
    if sections.stage_times and sections.parallelism:
        yield from profiled_faults(sections.parallelism)
    if sections.stage_times and sections.device_step:
        problem = "cannot be combined with [stage_times], which also sets compute times"
        remedy, others = "remove one of them", ("stage_times",)
        yield Fault("device_step", problem, remedy, involves=others)


def _mesh_faults(parallelism: ParallelismSection, sections: Sections) -> Iterator[Fault]:
    yield from schedule_faults(parallelism)
    yield from neighbour_faults(parallelism, sections.synchronization)
    yield from sharding_faults(parallelism)
    if not sections.cluster or sections.cluster.num_devices > MAX_DEVICES:
        return
    uneven = list(degree_faults(parallelism, sections.cluster))
    yield from uneven
    data = data_degree(parallelism, sections.cluster)
    if sections.batch and data and not uneven:
        batch = settled_batch(sections.batch, parallelism, data)
        yield from batch_faults(batch, parallelism, data)
        if sections.synchronization and not any(cluster_faults(sections.cluster)):
            yield from portion_faults(sections.synchronization, sections.cluster, batch, data)
    if data and not uneven:
        yield from group_faults(parallelism, data)
        if sections.synchronization:
            replicas = data * parallelism.context
            yield from node_faults(
                sections.synchronization, parallelism, sections.cluster, replicas
            )
            yield from _algorithm_faults(sections.synchronization, replicas)
            yield from worker_faults(
                sections.synchronization, sections.cluster, sections.stage_times, data
            )
            yield from worker_group_faults(sections.synchronization, parallelism, data)


def _algorithm_faults(synchronization: SynchronizationSection, replicas: int) -> Iterator[Fault]:
    row = TABLE.get(("all-reduce", synchronization.algorithm))
    if row is not None and (problem := row.allows(replicas)):
        remedy = "use another algorithm, such as ring or auto"
        yield Fault("synchronization.algorithm", problem, remedy)


def settled(
    parallelism: ParallelismSection,
    cluster: ClusterSection,
    synchronization: SynchronizationSection,
) -> ParallelismSection:
    """The section with `data` and `shard` worked out, still not marked as given."""
    data = data_degree(parallelism, cluster)
    replicas = (data or DERIVED) * parallelism.context
    if synchronization.compression_between_nodes:
        replicas = replicas_on_node(parallelism, cluster, replicas)
    values = {"data": data or DERIVED, "shard": parallelism.shard or replicas}
    return parallelism.with_derived(**values)
