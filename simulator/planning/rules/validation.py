"""Run all validation rules that involve several keys of a plan."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import NamedTuple

from rehearsal.parsing.name_matching import format_choices
from rehearsal.parsing.toml_section import Section, format_value
from rehearsal.simulator.algorithms.collectives.algorithm_registry import COLLECTIVE_ALGORITHMS
from rehearsal.simulator.errors import PlanIssue
from rehearsal.simulator.planning.all_size import check_all_size
from rehearsal.simulator.planning.micro_batches import resolve_micro_batch_size
from rehearsal.simulator.planning.model_setup.model_builder import build_model
from rehearsal.simulator.planning.model_setup.transformers_tp import with_tp_plan
from rehearsal.simulator.planning.post_training.rollout_layout import (
    find_trainer_size,
    trainer_cluster,
)
from rehearsal.simulator.planning.rules.background_traffic import JobLoader
from rehearsal.simulator.planning.rules.batch_balance import check_batch_balance
from rehearsal.simulator.planning.rules.cluster import (
    check_cluster,
    check_cluster_topology,
    check_gpu_count,
    check_group_nodes,
)
from rehearsal.simulator.planning.rules.compression import (
    check_compression,
    check_inter_node_compression,
    replicas_per_node,
)
from rehearsal.simulator.planning.rules.context_expert_parallelism import (
    check_context_parallelism,
    check_expert_dispatch,
    check_expert_parallelism,
)
from rehearsal.simulator.planning.rules.layer_overrides import check_layer_overrides
from rehearsal.simulator.planning.rules.model import check_model, check_sample_lengths
from rehearsal.simulator.planning.rules.node_topology import check_ring_order, check_topology_file
from rehearsal.simulator.planning.rules.objective import check_objective
from rehearsal.simulator.planning.rules.parallel_sizes import (
    check_group_sizes,
    check_recompute,
    check_tensor_parallelism,
    check_world_size,
    derive_dp_size,
)
from rehearsal.simulator.planning.rules.parameter_servers import (
    check_parameter_servers,
    check_server_hosts,
)
from rehearsal.simulator.planning.rules.pipeline import (
    check_batch,
    check_rank_order,
    check_scatter_sends,
    check_schedule,
    check_stages,
)
from rehearsal.simulator.planning.rules.precision import (
    check_amax_reduction,
    check_fixed_point,
    check_loss_precision,
    check_precision_support,
)
from rehearsal.simulator.planning.rules.rollout import check_rollout
from rehearsal.simulator.planning.rules.sharding import (
    check_offload,
    check_optimizer_in_backward,
    check_parameter_precision,
    check_sharding,
    check_sharding_with_stage_times,
)
from rehearsal.simulator.planning.rules.sites import check_site_axis
from rehearsal.simulator.planning.rules.synchronization import (
    check_batch_portions,
    check_easgd_centre,
    check_fragments,
    check_outer_step,
    check_scheme_keys,
    check_worker_groups,
    check_workers,
)
from rehearsal.simulator.planning.sections.batch import BatchSection
from rehearsal.simulator.planning.sections.cluster import ClusterSection
from rehearsal.simulator.planning.sections.measured_times import (
    DeviceStepSection,
    StageTimesSection,
)
from rehearsal.simulator.planning.sections.model import ModelSection
from rehearsal.simulator.planning.sections.parallelism import ParallelismSection
from rehearsal.simulator.planning.sections.rollout import RolloutSection
from rehearsal.simulator.planning.sections.run import RunSection
from rehearsal.simulator.planning.sections.section import DERIVED
from rehearsal.simulator.planning.sections.synchronization import SynchronizationSection
from rehearsal.simulator.planning.sections.training import TrainingSection
from rehearsal.simulator.planning.sections.value_types import MAX_DEVICES
from rehearsal.topologies.price_and_carbon import region_names

RUN_LENGTH_KEYS = ("tokens", "samples", "epochs", "steps", "tokens_per_parameter")
"""The keys that set the length of a run. Exactly one is required."""


def check_run_section(run: RunSection) -> Iterator[PlanIssue]:
    """Check that `[run]` sets exactly one run length and a valid electricity grid region."""
    length_keys = [name for name in RUN_LENGTH_KEYS if getattr(run, name) is not None]
    if not length_keys:
        hint = f"add one of {', '.join(RUN_LENGTH_KEYS)}, even if --over sets it"
        yield PlanIssue("run", "the length of the run is not set", hint)
    if len(length_keys) > 1:
        first_key, *other_keys = (f"run.{name}" for name in length_keys)
        problem = (
            f"cannot be combined with {' and '.join(other_keys)}, which also sets the run length"
        )
        yield PlanIssue(first_key, problem, "remove one of them", related_keys=tuple(other_keys))
    if run.epochs is not None and run.dataset is None:
        hint = "add run.dataset, the number of samples per epoch"
        yield PlanIssue("run.epochs", "requires the dataset size", hint)
    if (region := run.region) is None:
        return
    if run.carbon_intensity is not None:
        problem = "cannot be combined with run.carbon_intensity"
        related_keys = ("run.carbon_intensity",)
        yield PlanIssue("run.region", problem, "remove one of them", related_keys=related_keys)
    if region not in region_names():
        hint = format_choices(region, region_names(), "`simulate list regions`")
        hint += ", or set carbon_intensity"
        yield PlanIssue("run.region", f"unknown region {format_value(region)}", hint)


class ValidSections(NamedTuple):
    """The sections of a plan that passed their own validation; None for the others."""

    model: ModelSection | None = None
    batch: BatchSection | None = None
    parallelism: ParallelismSection | None = None
    training: TrainingSection | None = None
    synchronization: SynchronizationSection | None = None
    stage_times: StageTimesSection | None = None
    device_step: DeviceStepSection | None = None
    cluster: ClusterSection | None = None
    run: RunSection | None = None
    rollout: RolloutSection | None = None


def validate_sections(
    sections: Mapping[str, Section | str], load_job: JobLoader
) -> list[PlanIssue]:
    """Return the errors of all validation rules that involve several keys of a plan."""
    present_sections = {name: sections[name] for name in ValidSections._fields if name in sections}
    valid_sections = ValidSections(**present_sections)  # type: ignore[arg-type]
    issues: list[PlanIssue] = []
    if valid_sections.run:
        issues += check_run_section(valid_sections.run)
    batch = valid_sections.batch
    if valid_sections.rollout and batch and batch.attends_across_samples:
        problem = "cannot be combined with [rollout], whose responses are scored separately"
        issues.append(PlanIssue("batch.attends_across_samples", problem, "remove it"))
    if valid_sections.rollout and batch and batch.evaluation:
        problem = "cannot be combined with [rollout], whose generator runs the evaluation"
        issues.append(PlanIssue("batch.evaluation", problem, "remove it"))
    cluster = valid_sections.cluster
    if cluster and (size_issues := _check_cluster_size(cluster)):
        issues += [*check_cluster(cluster), *size_issues]
        valid_sections = valid_sections._replace(cluster=None)  # its size is unknown
    if (parallelism := valid_sections.parallelism) and parallelism.written_sizes:
        cluster = _with_trainer_cluster(valid_sections).cluster
        size_issues = [*check_all_size(parallelism, cluster, valid_sections.synchronization)]
        issues += size_issues
        if size_issues or cluster is None:  # the size of "all" is only a placeholder
            valid_sections = valid_sections._replace(parallelism=None)
    return [
        *issues,
        *check_rollout(valid_sections._asdict()),
        *_check_sections(valid_sections, load_job),
    ]


def _check_cluster_size(cluster: ClusterSection) -> list[PlanIssue]:
    if cluster.topology_file is not None and (issues := [*check_topology_file(cluster)]):
        return issues
    if cluster.groups and (issues := [*check_group_nodes(cluster)]):
        return issues
    return [*check_gpu_count(cluster)]


def _check_sections(sections: ValidSections, load_job: JobLoader) -> Iterator[PlanIssue]:
    model = None
    if sections.model:
        model_issues = list(check_model(sections.model))
        yield from model_issues
        if not model_issues:
            model = build_model(sections.model)
            yield from check_objective(
                sections.training, sections.model, model, sections.parallelism
            )
    if model and sections.synchronization:
        yield from check_fragments(sections.synchronization, model)
    if sections.cluster:
        cluster_issues = list(check_cluster(sections.cluster))
        # The topology checks look up devices and links, so those must be valid first.
        cluster_issues = cluster_issues or list(check_cluster_topology(sections.cluster, load_job))
        yield from cluster_issues
        if sections.synchronization and not cluster_issues:
            yield from check_server_hosts(sections.synchronization, sections.cluster)
    if sections.cluster and sections.synchronization:
        order = sections.synchronization.ring_order
        yield from check_ring_order(order, sections.cluster.nodes)
    if sections.training:
        yield from _check_training(sections.training, sections)
    yield from _check_schemes_and_measured_times(sections)
    sections = _with_trainer_cluster(sections)
    parallelism = sections.parallelism
    cluster = sections.cluster
    batch = sections.batch
    if not parallelism:
        return
    yield from _check_parallelism(parallelism, sections)
    if not model:
        return
    if sections.model and sections.training:
        model = with_tp_plan(model, sections.model, sections.training, parallelism)
    num_devices = cluster.num_devices if cluster else None
    yield from check_stages(parallelism, model, num_devices)
    yield from check_tensor_parallelism(parallelism, model, num_devices)
    yield from check_recompute(parallelism, model)
    yield from check_context_parallelism(parallelism, model, num_devices)
    yield from check_expert_parallelism(parallelism, model, num_devices)
    yield from check_expert_dispatch(parallelism, model, sections.training)
    dp_size = derive_dp_size(parallelism, cluster) if cluster else None
    if batch:
        yield from check_sample_lengths(batch, model)
        batch = resolve_micro_batch_size(batch, parallelism, dp_size)
    yield from check_layer_overrides(parallelism, model, batch, dp_size)
    training = sections.training
    sync = sections.synchronization
    if batch and batch.balance == "time" and dp_size and training and sync:
        yield from check_batch_balance(parallelism, training, sync, model, dp_size)


def _with_trainer_cluster(sections: ValidSections) -> ValidSections:
    """Leave only the GPUs that `[parallelism]` describes, or none if their number is unknown."""
    cluster = sections.cluster
    rollout = sections.rollout
    if cluster is None or rollout is None:
        return sections
    is_valid = find_trainer_size(cluster, rollout) is not None
    return sections._replace(cluster=trainer_cluster(cluster, rollout) if is_valid else None)


def _check_training(training: TrainingSection, sections: ValidSections) -> Iterator[PlanIssue]:
    """Check the precision, offloading, kernel launch and pipeline send settings."""
    if training.launch_blocking and training.cuda_graph:
        problem = "cannot be combined with a CUDA graph, which is launched as a whole"
        hint = "set cuda_graph = false"
        related_keys = ("training.cuda_graph",)
        yield PlanIssue("training.launch_blocking", problem, hint, related_keys=related_keys)
    has_groups = sections.parallelism and sections.parallelism.expert_neighbours > 1
    if training.moe_dispatcher == "allgather" and has_groups:
        problem = "the allgather dispatcher sends every token to all EP ranks, so it has no groups"
        hint = "remove expert_neighbours"
        related_keys = ("training.moe_dispatcher",)
        yield PlanIssue("parallelism.expert_neighbours", problem, hint, related_keys=related_keys)
    if training.moe_dispatcher == "allgather" and training.shared_expert_overlap:
        problem = "requires an all-to-all dispatcher"
        hint = 'set moe_dispatcher = "nccl"'
        yield PlanIssue("training.shared_expert_overlap", problem, hint)
    for name in ("shared_expert_overlap", "fp8_param_gather"):
        if getattr(training, name) and training.traits.uses_torch_sharding:
            hint = 'set library = "megatron-lm", or remove it'
            yield PlanIssue(f"training.{name}", "is modelled only for Megatron-Core", hint)
    uses_all_reduce = (
        not sections.synchronization or sections.synchronization.scheme == "all-reduce"
    )
    if training.optimizer_in_backward and (sections.rollout or not uses_all_reduce):
        problem = "requires the all-reduce scheme, and a plan without [rollout]"
        yield PlanIssue("training.optimizer_in_backward", problem, "remove it")

    # A section that failed its own validation is None, and the rules that need it are skipped.
    yield from check_parameter_precision(training)
    yield from check_offload(training, sections.parallelism)
    if sections.cluster:
        yield from check_precision_support(training, sections.cluster)
    yield from check_fixed_point(training)
    if sections.model:
        yield from check_amax_reduction(sections.model, training)
        yield from check_loss_precision(sections.model, training)
    if sections.parallelism:
        yield from check_scatter_sends(sections.parallelism, training)


def _check_schemes_and_measured_times(sections: ValidSections) -> Iterator[PlanIssue]:
    if sync := sections.synchronization:
        yield from check_scheme_keys(sync)
        yield from check_easgd_centre(sync)
        yield from check_outer_step(sync)
        yield from check_compression(sync, sections.parallelism, sections.training)
        yield from check_parameter_servers(
            sync, sections.parallelism, sections.cluster, sections.stage_times
        )
    if sections.stage_times and sections.parallelism:
        yield from check_sharding_with_stage_times(sections.parallelism)
    if sections.stage_times and sections.device_step:
        problem = "cannot be combined with [stage_times], which also sets compute times"
        hint = "remove one of them"
        related_keys = ("stage_times",)
        yield PlanIssue("device_step", problem, hint, related_keys=related_keys)


def _check_parallelism(
    parallelism: ParallelismSection, sections: ValidSections
) -> Iterator[PlanIssue]:
    """Check the parallel layout against the cluster, the batch and the synchronization scheme."""
    yield from check_schedule(parallelism)
    cluster = sections.cluster
    sync = sections.synchronization
    yield from check_rank_order(parallelism, sync)
    yield from check_sharding(parallelism)
    if not cluster or cluster.num_devices > MAX_DEVICES:
        return

    # All further rules need the DP size, which exists only if the other sizes divide the GPUs.
    size_issues = list(check_world_size(parallelism, cluster))
    yield from size_issues
    dp_size = derive_dp_size(parallelism, cluster)
    if size_issues or not dp_size:
        return
    if sections.batch:
        batch = resolve_micro_batch_size(sections.batch, parallelism, dp_size)
        if sync and sync.spec.has_independent_workers:  # their batches stay equal
            batch = batch.with_derived(balance="even")
        yield from check_batch(batch, parallelism, dp_size)
        if sections.training:
            yield from check_optimizer_in_backward(sections.training, parallelism, batch, dp_size)
        if sync and not any(check_cluster(cluster)):
            yield from check_batch_portions(sync, cluster, batch, dp_size)
    yield from check_group_sizes(parallelism, dp_size)
    if not sync:
        return
    # CP ranks hold the same weights, so they take part in the gradient reduction too.
    num_replicas = dp_size * parallelism.context
    yield from check_inter_node_compression(sync, parallelism, cluster, num_replicas)
    algorithm = COLLECTIVE_ALGORITHMS.get(("all-reduce", sync.algorithm))
    if algorithm is not None and (problem := algorithm.unsupported_reason(num_replicas)):
        hint = "use another algorithm, such as ring or auto"
        yield PlanIssue("synchronization.algorithm", problem, hint)
    yield from check_workers(sync, cluster, sections.stage_times, dp_size)
    yield from check_worker_groups(sync, parallelism, dp_size)
    yield from check_site_axis(parallelism, cluster, sync, dp_size)


def resolve_parallelism(
    parallelism: ParallelismSection,
    cluster: ClusterSection,
    synchronization: SynchronizationSection,
) -> ParallelismSection:
    """Derive the DP size and ZeRO shard group size, without marking them as user-set."""
    dp_size = derive_dp_size(parallelism, cluster)
    num_replicas = (dp_size or DERIVED) * parallelism.context
    if synchronization.compression_between_nodes:
        num_replicas = replicas_per_node(parallelism, cluster, num_replicas)
    return parallelism.with_derived(
        data=dp_size or DERIVED, shard=parallelism.shard or num_replicas
    )
