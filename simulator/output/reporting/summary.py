"""The top of the report: the job, the answer, and how far to trust it."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator
from dataclasses import asdict

from rehearsal.models.model import Model
from rehearsal.simulator.output.reporting.columns import rate
from rehearsal.simulator.output.reporting.defaults import (
    chosen_defaults,
    default_warnings,
    launch_warnings,
    software_defaults,
)
from rehearsal.simulator.output.reporting.doubts import doubts
from rehearsal.simulator.output.reporting.messages import message_name
from rehearsal.simulator.output.reporting.stages import stage_list
from rehearsal.simulator.output.reporting.terms import (
    PART_NAMES,
    cluster_noun,
    counted,
    device_noun,
)
from rehearsal.simulator.planning.building import stores_scores
from rehearsal.simulator.planning.layer_settings import described
from rehearsal.simulator.planning.narrow_formats import NARROW_FORMATS
from rehearsal.simulator.planning.node_devices import device_counts
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.tables.index import ParallelismSection, TrainingSection
from rehearsal.simulator.planning.text.dumping import toml_value
from rehearsal.simulator.prediction.intervals.calibrated import runs_on
from rehearsal.simulator.prediction.intervals.kinds import (
    WORDS,
    has_fitted_kernels,
    has_measured_links,
    is_paced,
)
from rehearsal.simulator.prediction.intervals.probing import link_parameters
from rehearsal.simulator.prediction.intervals.published import published
from rehearsal.simulator.prediction.intervals.regimes import REGIMES
from rehearsal.simulator.prediction.memory.fit import peak_interval
from rehearsal.simulator.prediction.memory.remedy import remedy
from rehearsal.simulator.prediction.results.prediction import Prediction
from rehearsal.simulator.prediction.step.job import ScheduledPlan
from rehearsal.simulator.pricing.layers import attention_kernel, is_measured
from rehearsal.topologies.calibrated_runs import CalibratedRuns
from rehearsal.topologies.hardware import Cluster
from rehearsal.topologies.layers import default_values
from rehearsal.topologies.units import Ratio, format_memory, format_quantity

NEW_JOB_ERROR: Ratio = 0.17
"""Median step-time error on published tables at their first score."""
NEW_JOB_COVERAGE: Ratio = 0.45
"""Share of their rows inside the 90 % interval. Method of both: docs/accuracy.md."""

_CAUSAL_GAP: Ratio = 0.05  # relative difference from which the causal MFU is shown
_RUNNER_UP: Ratio = 0.1  # share of the step from which a second bottleneck is named
_LABEL = 13  # columns


def summary_text(result: Prediction) -> str:
    """The answer, one labelled line per fact, with warnings first."""
    rows = [
        *(("WARNING", text) for text in warnings(result)),
        ("memory", fit_text(result)),
        *(("", text) for text in _remedy(result)),
        ("step time", step_time_text(result)),
        ("throughput", _throughput(result)),
        *_utilization(result),
        ("bottleneck", bottleneck_text(result)),
        *(
            ("" if number else "assumed", text)
            for number, text in enumerate(assumptions(result.plan))
        ),
        ("accuracy", accuracy_text(result)),
        ("calibration", f"{calibration_text(result)} (details: --sources)"),
    ]
    return "\n".join(f"  {label:<{_LABEL}}{text}" for label, text in rows)


def warnings(result: Prediction) -> list[str]:
    """Unsupported layouts, defaults that are rarely meant, and implausible results."""
    plan = result.plan
    return [*launch_warnings(plan), *default_warnings(plan), *doubts(result)]


def assumptions(plan: Plan) -> list[str]:
    """Defaults that change the answer, for keys that the plan does not set."""
    return [*chosen_defaults(plan), *software_defaults(plan)]


def heading(result: Prediction) -> str:
    """The title, then one line each on hardware, model size and parallel layout."""
    plan = result.plan
    mesh = plan.parallelism
    devices = counted(result.world_size, cluster_noun(plan.cluster))
    nodes = " + ".join(
        f"{counted(count, 'node')} x {plan.cluster.devices_per_node} {device.name}"
        for device, count in device_counts(plan.cluster)
    )
    microbatches = counted(plan.num_microbatches, "micro-batch", "micro-batches")
    modes = {"none": "no", "selective": "selective", "full": "full"}
    recompute = modes.get(mesh.recompute, f"selective ({mesh.recompute})")
    if mesh.recompute == "selective" and mesh.recompute_modules:
        recompute = f"selective ({', '.join(mesh.recompute_modules)})"
    stages = stage_list(result.job.layers_per_stage)
    details = [
        layout_text(result),
        *([f"{mesh.schedule} schedule"] if mesh.pipeline > 1 else []),
        f"{microbatches} of size {plan.batch.micro}",
        f"{recompute} activation checkpointing",
        _precision(plan.training),
    ]
    return "\n".join(
        [
            plan.title or result.job.model.name,
            f"  {result.job.model.name} on {devices}: {nodes}",
            f"  {parameters_text(result.job.model)}",
            "  " + ", ".join(details),
            *([f"  layers per stage: {stages}"] if mesh.pipeline > 1 else []),
            *(f"  {described(rule)}" for rule in mesh.layers),
        ]
    )


def layout_text(result: Prediction) -> str:
    """The parallel layout, such as `TP 2 (SP) x PP 4 (VPP 2) x DP 8 (ZeRO-1)`."""
    mesh = result.plan.parallelism
    virtual = f" (VPP {mesh.virtual_stages})" if mesh.virtual_stages > 1 else ""
    axes = [
        f"TP {mesh.tensor}" + (" (SP)" if mesh.sequence else ""),
        f"PP {mesh.pipeline}{virtual}",
        *([f"CP {mesh.context}"] if mesh.context > 1 else []),
        f"DP {mesh.data}" + _sharding(result.job.plan.parallelism, mesh.replicas),
    ]
    return " x ".join(axes)


def _sharding(mesh: ParallelismSection, replicas: int) -> str:
    """Expert parallelism and ZeRO within the data-parallel ranks, in brackets."""
    parts = []
    if mesh.expert > 1:
        parts.append(f"EP {mesh.expert}" + ", expert TP 1" * mesh.has_whole_experts)
    if mesh.zero:
        is_hybrid = mesh.shard < replicas
        name = f"ZeRO-{mesh.zero}"
        if mesh.zero == 3:
            name += "/HSDP" if mesh.shard < mesh.replicas else "/FSDP"
        parts.append(name + f" in groups of {mesh.shard}" * is_hybrid)
    return f" ({', '.join(parts)})" if parts else ""


def parameters_text(model: Model) -> str:
    """Total parameters, with the trainable or active ones if those are fewer."""
    total = model.parameters + model.frozen_parameters
    text = f"{total:,} parameters"
    if model.frozen_parameters:
        return f"{text}, {model.parameters:,} trainable"
    if model.active_parameters < total:
        return f"{text}, {model.active_parameters:,} active per token"
    return text


def _precision(training: TrainingSection) -> str:
    """Number format, such as `bf16` or `fixed16.14`."""
    fraction = training.fraction
    return training.precision + ("" if fraction is None else f".{fraction}")


def fit_verdict(result: Prediction) -> str:
    """`fits`, `OOM`, or the more likely of the two if the peak is near the capacity."""
    if result.fits == "close":
        return "LIKELY OOM" if result.status == "out_of_memory" else "OOM RISK"
    return "fits" if result.fits == "yes" else "OOM"


def fit_text(result: Prediction) -> str:
    """Whether the job fits, with its peak memory and the capacity."""
    device = result.memory_device
    peak, capacity = map(format_memory, (result.memory_peak_bytes, device.memory))
    text = f"{fit_verdict(result)}: peak {peak} of {capacity} per {device_noun(device)}"
    if result.fits == "close":
        low, high = map(format_memory, peak_interval(result.memory))
        text += f" (90% interval: {low} … {high})"
    return text


def _remedy(result: Prediction) -> list[str]:
    return [remedy_text(result.memory_plan)] if result.status == "out_of_memory" else []


def remedy_text(plan: Plan) -> str:
    """The cheapest change that avoids OOM."""
    found = remedy(plan)
    if found is None:
        return (
            "no sharding, checkpointing or parallelism setting tried avoids OOM:"
            f" use more {cluster_noun(plan.cluster)}s or a smaller model"
        )
    change, peak = found
    keys = ", ".join(f"{key} = {toml_value(value)}" for key, value in change.items())
    return f"it would fit with {keys} (peak {format_memory(peak)})"


def interval_name(*, is_measured: bool) -> str:
    """What to call an interval, depending on whether similar runs were measured."""
    return "90% interval" if is_measured else "assumed 90% interval"


def step_time_text(result: Prediction) -> str:
    """The step time and its interval."""
    low, high = (format_quantity(bound, "s") for bound in result.interval_s)
    time = format_quantity(result.step_time_s, "s")
    if result.status == "out_of_memory":
        time += " if it fit"
    name = interval_name(is_measured=result.is_interval_measured)
    return f"{time}   ({name}: {low} … {high})"


def _throughput(result: Prediction) -> str:
    totals = [f"{rate(result.samples_per_s)} samples/s"]
    total, unit = result.samples_per_s, "samples/s"
    if result.job.model.tokens_per_sample > 1:
        total, unit = result.tokens_per_s, "tokens/s"
        totals.insert(0, f"{rate(total)} {unit}")
    if result.world_size == 1:
        return ", ".join(totals)
    each = f"{rate(total / result.world_size)} {unit}"
    noun = cluster_noun(result.plan.cluster)
    return f"{each} per {noun}   (total: {', '.join(totals)})"


def causal_mfu_text(result: Prediction) -> str:
    """The MFU without masked attention FLOPs; empty if it is nearly the same."""
    causal = result.causal_mfu
    if causal > (1 - _CAUSAL_GAP) * result.mfu:
        return ""
    return f"{causal:.1%} with causal attention FLOPs halved"


def _utilization(result: Prediction) -> Iterator[tuple[str, str]]:
    text = f"{result.mfu:.1%}"
    if narrow := NARROW_FORMATS.get(result.job.plan.training.precision):
        text += f" of the {narrow.peak.upper()} peak"
    flop = format_quantity(result.device_flop_per_s, "FLOP/s")
    text += f", {flop} per {cluster_noun(result.plan.cluster)}"
    if causal := causal_mfu_text(result):
        text += f"   ({causal})"
    yield "MFU", text
    if result.hfu > result.mfu:
        yield "HFU", f"{result.hfu:.1%}, including recomputation"


def bottleneck_text(result: Prediction) -> str:
    """The largest part of the step, and the second largest if it matters."""
    shares = {k: v / result.step_time_s for k, v in asdict(result.breakdown).items()}
    first, second, *_ = sorted(shares, key=lambda key: -shares[key])
    text = _part(result, first, f"{shares[first]:.0%} of the step")
    if shares[second] >= _RUNNER_UP:
        text += f", then {_part(result, second, f'{shares[second]:.0%}')}"
    return text


def _part(result: Prediction, key: str, share: str) -> str:
    """A part of the step; exposed communication names its largest contributor."""
    if key == "exposed_communication_s":
        rows, slowed = result.messages
        exposed = defaultdict(float, {"compute slowdown from overlap": slowed})
        for row in rows:
            exposed[message_name(row)] += row.exposed_s
        largest = max(exposed, key=exposed.__getitem__)
        if exposed[largest] > 0:
            share += f"; largest: {largest}"
    return f"{PART_NAMES[key]} ({share})"


def accuracy_text(result: Prediction) -> str:
    """The error to expect, and why the interval understates it."""
    if result.interval_kind == "profile":
        other = "" if result.is_interval_measured else ", measured on other model types"
        return f"the interval is the profile's own error range{other}"
    if result.interval_kind == "calibrated":
        return "the interval is narrowed as far as the measured runs resemble this job"
    if result.interval_kind in REGIMES:
        return (
            f"typical error on new jobs was {NEW_JOB_ERROR:.0%} when last tested; the"
            f" interval is cross-validated on {WORDS[result.interval_kind]}"
        )
    runs = "tuned runs" if result.is_interval_measured else "tuned runs of other kinds"
    return (
        f"typical error on new jobs is {NEW_JOB_ERROR:.0%}; the interval comes from"
        f" {runs} and held only {NEW_JOB_COVERAGE:.0%} of new ones"
    )


def calibration_text(result: Prediction) -> str:
    """The profile, and whether measurements stand behind it for this job."""
    job = result.job
    name = f"profile {job.profile.name}"
    if runs := runs_on(job.profile, job.cluster.device):
        return f"{name}, {_runs_text(runs, job.cluster)}"
    if is_paced(result.plan):
        text = f"compute times from the plan, the rest from {name}"
    elif result.interval_kind == "profile":
        return f"{name}, from its own measurements"
    elif job.profile.is_layered:
        return f"{name}; {_layers_text(job)}"
    elif has_fitted_kernels(job.model, job.profile, published().fitted):
        text = f"{name}, fitted to published training runs of this model type"
    else:
        text = f"{name}, not fitted to training runs of this model type"
    has_links = has_measured_links(result.cluster, job.profile)
    return text if has_links else f"{text}; interconnect not calibrated"


def _runs_text(runs: CalibratedRuns, cluster: Cluster) -> str:
    """How many runs a profile was calibrated on, and which links they did not show."""
    count, most = len(runs.runs), max(run.sizes.get("gpus", 1) for run in runs.runs)
    text = f"fitted to {count} measured run{'s' * (count > 1)}"
    text += f" on {'up to ' * (count > 1)}{most:,.0f} GPU{'s' * (most > 1)}"
    unknown = sorted(link_parameters(cluster) - set(runs.names))
    return f"{text}; no run shows {' or '.join(unknown)}" if unknown else text


def _layers_text(job: ScheduledPlan) -> str:
    """Where the hardware's rates come from, and which kernels they are."""
    device = job.cluster.device
    if not is_measured(device):
        return "no microbenchmarks of this device; typical software and site"
    kernel = attention_kernel(job.plan, device, job.profile)
    attention = "" if stores_scores(job.model) else f", {kernel} attention"
    is_own = job.profile.parameters != default_values()
    site = "the profile's" if is_own else "typical"
    return f"kernels from microbenchmarks{attention}; {site} software and site"
