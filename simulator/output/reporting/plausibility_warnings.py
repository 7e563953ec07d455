"""Warnings about implausible results and approximations in captured models."""

from __future__ import annotations

from dataclasses import asdict, replace
from typing import TYPE_CHECKING

from rehearsal.models.captured.unmodelled_kernels import find_unmodelled_kernels
from rehearsal.models.operators import Split
from rehearsal.models.transformer_layers.transformer_shape import UNFUSED_BACKENDS
from rehearsal.parsing.toml_files import is_toml_path
from rehearsal.simulator.findings import Finding
from rehearsal.simulator.lowering.data_parallel.sharding.fsdp_units import (
    count_stored_padding,
    describe_release_padding,
)
from rehearsal.simulator.output.reporting.calibration_notes import (
    list_peak_findings,
)
from rehearsal.simulator.output.reporting.network_caveats import (
    list_network_caveats,
)
from rehearsal.simulator.planning.model_setup.captured_models import find_ignored_kernel_keys
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.prediction.results.prediction import (
    Prediction,
    get_resolved_plan,
    list_device_jobs,
)
from rehearsal.units import Ratio, Seconds, format_quantity, parse_quantity

if TYPE_CHECKING:
    from rehearsal.simulator.prediction.collective_benchmark.result import CollectiveResult


MAX_UNREPORTED_PADDING: Ratio = 0.02
MAX_PLAUSIBLE_TIME: Seconds = parse_quantity("30 d", "s")
_NETWORK_CAUSES = "link bandwidth, link latency and message sizes"
_STAGE_CAUSES = "the pipeline stages and their times"
_CAUSES_BY_COMPONENT = {
    "compute_s": "batch.global, the model dimensions and the device's peak FLOP/s",
    "exposed_communication_s": _NETWORK_CAUSES,
    "schedule_bubble_s": _STAGE_CAUSES,
    "uneven_stages_s": _STAGE_CAUSES,
    "synchronization_s": "cluster.stragglers, cluster.jitter and cluster.pauses",
    "host_s": "the profile's kernel launch times",
    "cpu_optimizer_s": "training.offload and the host's memory bandwidth",
    "host_copies_s": "offloading and the bandwidth of the host link",
    "data_loading_s": "cluster.read_rate",
    "other_s": "the times that the plan states",
}

_MIN_SHARDED_FRACTION = 0.9


def _list_capture_findings(result: Prediction) -> list[Finding]:
    """Return what is approximated for a model captured from PyTorch code."""
    if not result.job.model.is_captured:
        return []
    return [
        *_unmodelled_op_notes(result),
        *_ignored_kernel_notes(result),
        *_replicated_layer_notes(result),
    ]


def _unmodelled_op_notes(result: Prediction) -> list[Finding]:
    """List operators without a cost model, with their fraction of the step time."""
    job = result.job
    passes_per_rank = job.plan.num_microbatches / job.plan.parallelism.pipeline
    times = {
        name: passes_per_rank
        * sum(count * job.cost_model.kernel_time(kernel) for kernel, count in kernels)
        for name, kernels in find_unmodelled_kernels(job.model, job.resolved.shard_spec).items()
    }
    op_list = ", ".join(
        f"{name} ({times[name] / result.step_time_s:.2%} of the step)"
        for name in sorted(times, key=times.__getitem__, reverse=True)
    )
    note = f"operators without a cost model are priced by their bytes: {op_list}"
    return [Finding("warning", note, key="model")] if times else []


def _ignored_kernel_notes(result: Prediction) -> list[Finding]:
    model_section = result.job.plan.model
    ignored_keys = find_ignored_kernel_keys(model_section)
    if not ignored_keys and model_section.kernels in {None, "compiled", *UNFUSED_BACKENDS}:
        return []
    ignored_text = ", ".join(ignored_keys) or f'the library\'s kernels = "{model_section.kernels}"'
    text = f"a capture is priced with the kernels that it recorded, not with {ignored_text}"
    return [Finding("warning", text, key="model.kernels")]


def _replicated_layer_notes(result: Prediction) -> list[Finding]:
    layers = result.job.model.layers
    operators = [op for layer in layers for op in (*layer.operators, *layer.frozen_operators)]
    num_sharded_params = sum(op.parameters for op in operators if op.split is not Split.NONE)
    sharded_fraction = num_sharded_params / sum(op.parameters for op in operators)
    if result.job.plan.parallelism.tensor == 1 or sharded_fraction >= _MIN_SHARDED_FRACTION:
        return []
    note = (
        f"tensor parallelism shards {sharded_fraction:.0%} of the parameters; the other layers"
        " match no attention, MLP or expert pattern, and are replicated"
    )
    return [Finding("warning", note, key="parallelism.tensor")]


def list_plausibility_findings(result: Prediction) -> list[Finding]:
    """Return warnings about an implausible or approximate prediction, with causes."""
    findings = []
    if padding := _describe_padding(get_resolved_plan(result)):
        findings.append(Finding("warning", padding, key="parallelism.shard"))
    if result.mfu > 1:
        text = f"an MFU of {result.mfu:.0%} is impossible: {_explain_excess_mfu(result)}"
        findings.append(Finding("warning", text, figures={"mfu": result.mfu}))
    if result.step_time_s > MAX_PLAUSIBLE_TIME:
        components = asdict(result.breakdown)
        causes = _CAUSES_BY_COMPONENT[max(components, key=components.__getitem__)]
        time = format_quantity(result.step_time_s, "s")
        text = f"a step time of {time} is implausible: check {causes}"
        findings.append(Finding("warning", text, figures={"step_time_s": result.step_time_s}))
    if result.engine == "analytical" and result.routed:
        from rehearsal.simulator.output.reporting.network import format_oversubscription  # noqa: PLC0415 - NumPy

        step = result.rollout.update if result.rollout else result
        if text := format_oversubscription(step):
            findings.append(Finding("warning", text))
    for job in list_device_jobs(result):
        findings += list_peak_findings(job)
    return [*findings, *_list_capture_findings(result)]


def _describe_padding(plan: ResolvedPlan) -> str:
    """Warn if FSDP2's padding noticeably enlarges the all-gathers; empty if it does not."""
    if warning := describe_release_padding(plan):
        return warning
    tp_size = plan.parallelism.tensor
    padding = 0.0
    num_params = 0.0
    for layer, count in plan.built_model.layer_counts.items():
        unfrozen = replace(layer, operators=layer.operators + layer.frozen_operators)
        padding += count * count_stored_padding(plan, unfrozen)
        num_params += count * unfrozen.parameters / tp_size
    if padding <= MAX_UNREPORTED_PADDING * num_params:
        return ""
    return (
        f"padding adds {padding / num_params:.0%} to the sharded parameters and their all-gathers:"
        f" FSDP2 splits dimension 0, such as that of stacked experts, into {plan.parallelism.shard}"
        " equal shards; a smaller parallelism.shard needs less"
    )


def _explain_excess_mfu(result: Prediction) -> str:
    plan = result.job.plan
    for name in ("device_step", "stage_times"):
        if getattr(plan, name) is not None:
            return f"[{name}] is shorter than the model's FLOPs take at peak FLOP/s"
    if is_toml_path(plan.cluster.device) or plan.cluster.profile:
        return "the device file or profile lets kernels exceed the peak FLOP/s"
    if result.job.model.attention != "none":
        return "MFU counts masked attention FLOPs, which the kernels skip"
    return "MFU counts convolutions as GEMMs, but Winograd and FFT need fewer FLOPs"


def list_collective_findings(result: CollectiveResult) -> list[Finding]:
    """Warn if a benchmarked collective is trivial, implausible or a plain tree."""
    if result.plan.num_ranks == 1:
        text = "a collective on one rank sends nothing: add devices or nodes"
        return [Finding("warning", text, key="cluster.nodes")]
    if result.time_s > MAX_PLAUSIBLE_TIME:
        time = format_quantity(result.time_s, "s")
        return [
            Finding("warning", f"a collective of {time} is implausible: check {_NETWORK_CAUSES}")
        ]
    findings = list_network_caveats(result.plan.build_cluster(), result.profile)
    if result.plan.collective.algorithm == "tree":
        text = "`tree` is a plain binomial tree; NCCL's Tree is `double-binary-tree`"
        findings.insert(0, Finding("warning", text, key="collective.algorithm"))
    return findings
