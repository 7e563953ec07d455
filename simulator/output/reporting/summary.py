"""The summary at the top of the report: the job, the result and its accuracy."""

from __future__ import annotations

from collections.abc import Iterator

from rehearsal.models.model import Model
from rehearsal.simulator.memory.breakdown import EVALUATION_PASS, LOADING
from rehearsal.simulator.memory.oom_risk import peak_interval
from rehearsal.simulator.output.reporting import rollout as rollout_text
from rehearsal.simulator.output.reporting.accuracy import format_accuracy
from rehearsal.simulator.output.reporting.assumptions import format_fit_limits
from rehearsal.simulator.output.reporting.bottleneck import format_bottleneck
from rehearsal.simulator.output.reporting.calibration_notes import (
    iter_calibration_rows,
)
from rehearsal.simulator.output.reporting.labels import (
    CANNOT_LAUNCH,
    TIME_CONDITIONS,
    cluster_noun,
    device_noun,
    format_nodes,
    format_verdict,
    pluralize,
)
from rehearsal.simulator.output.reporting.mixed_gpus import list_split_lines, list_type_rows
from rehearsal.simulator.output.reporting.objective_notes import (
    describe_objective,
)
from rehearsal.simulator.output.reporting.run_budget import describe_budget, get_run_range
from rehearsal.simulator.output.reporting.run_cost_report import describe_price
from rehearsal.simulator.output.reporting.sites import iter_site_rows
from rehearsal.simulator.output.reporting.table_formatting import format_mfu, format_rate
from rehearsal.simulator.output.reporting.text_layout import (
    format_labelled_rows,
    label_lines,
    wrap_line,
)
from rehearsal.simulator.output.reporting.update_only import name_step
from rehearsal.simulator.output.reporting.vision_notes import describe_vision
from rehearsal.simulator.output.reporting.workers import summarize_workers
from rehearsal.simulator.planning.hardware.node_devices import (
    count_nodes_by_device,
    has_equal_steps,
)
from rehearsal.simulator.planning.model_setup.layer_settings import format_layer_rule
from rehearsal.simulator.planning.model_setup.model_builder import materializes_attention_scores
from rehearsal.simulator.planning.precision.low_precision import LOW_PRECISION_FORMATS
from rehearsal.simulator.planning.sections.parallelism import ParallelismSection
from rehearsal.simulator.prediction.assumptions.plan_defaults import iter_automatic_choices
from rehearsal.simulator.prediction.intervals.calibration_narrowing import get_calibration_record
from rehearsal.simulator.prediction.intervals.draw_range import describe_draws, label_draws
from rehearsal.simulator.prediction.intervals.measured_links import has_measured_links
from rehearsal.simulator.prediction.intervals.sensitivity import link_parameters
from rehearsal.simulator.prediction.intervals.step_uncertainty import get_uncertainty
from rehearsal.simulator.prediction.intervals.workload_categories import has_measured_compute_time
from rehearsal.simulator.prediction.proposals import (
    get_draws,
    predict_draw_ratios,
    predict_random_start,
)
from rehearsal.simulator.prediction.results.prediction import (
    Prediction,
    get_peak_verdict,
    get_resolved_plan,
    is_out_of_memory,
    list_device_jobs,
)
from rehearsal.simulator.profiles.calibration_record import CalibrationRecord
from rehearsal.simulator.profiles.slowdowns import default_parameter_values
from rehearsal.simulator.timing.attention_choice import resolve_attention_kernel
from rehearsal.simulator.timing.plan_profile import (
    has_measured_gemms,
    takes_gh200_fit,
)
from rehearsal.simulator.timing.scheduled_plan import ScheduledPlan
from rehearsal.topologies.hardware import Cluster
from rehearsal.units import (
    PerSecond,
    Ratio,
    format_dollars,
    format_duration,
    format_memory,
    format_quantity,
)

_MIN_CAUSAL_MFU_GAP: Ratio = 0.05  # relative; smaller gaps are not shown


def format_summary(result: Prediction) -> str:
    """Format the verdict, time and cost, then the layout and the accuracy."""
    rows = [
        ("verdict" if result.launch_problems else "memory", format_memory_fit(result)),
        ("host RAM", _format_host_memory(result)),
        (f"{name_step(result.plan)} time", format_step_time_interval(result)),
        ("other starts", describe_random_start(result)),
        (label_draws(result.plan.cluster), _describe_other_draws(result)),
        *iter_calibration_rows(result),
        *_iter_run_rows(result),
        ("throughput", _format_throughput(result)),
        ("MFU", _describe_mfu(result)),
        ("bottleneck", format_bottleneck(result)),
        *iter_site_rows(result),
        *label_lines("layout", list_layout_lines(result)),
        *list_type_rows(result),
        *label_lines("vision", describe_vision(get_resolved_plan(result).built_model)),
        # The budget of a whole run has stated the direction.
        ("accuracy", format_accuracy(result, has_direction=result.cost is None)),
    ]
    if _has_unusual_calibration(result):
        rows.append(("calibration", format_calibration(result)))
    return format_labelled_rows(rows)


def _describe_other_draws(result: Prediction) -> str:
    ratios = predict_draw_ratios(result)
    return describe_draws(result.step_time_s, ratios, get_draws(result).num_ranked)


def describe_random_start(result: Prediction) -> str:
    """Give the step time from random starts; empty unless the start decides it."""
    if (time := predict_random_start(result)) is None:
        return ""
    return f"{format_quantity(time, 's')} from random starts; the step time is that in lockstep"


def _has_unusual_calibration(result: Prediction) -> bool:
    """Return whether the rates come from a chosen profile, or the device has no measured ones."""
    plan = get_resolved_plan(result)
    is_chosen = bool(plan.explicit_profile or plan.cluster.profile)
    devices = (device for device, _ in count_nodes_by_device(plan.cluster))
    return is_chosen or not all(map(has_measured_gemms, devices))


def _format_host_memory(result: Prediction) -> str:
    num_bytes = result.host_memory.total
    is_offloaded = result.plan.training.offloads or result.run is None
    purpose = "offloading" if is_offloaded else "the outer step"
    if result.memory.host:
        purpose += ", which the peak includes: the memory is shared"
    return f"{format_memory(num_bytes)} per node for {purpose}" if num_bytes else ""


def _iter_run_rows(result: Prediction) -> Iterator[tuple[str, str]]:
    """Yield the duration, the cost and the budget of the whole run, if the plan has a `[run]`."""
    run_section = result.plan.run
    cost = result.cost
    run_range = get_run_range(result)
    if cost is None or run_section is None or run_range is None:
        return
    time, low, high = map(format_duration, (cost.time_s, *scale_interval(result, cost.time_s)))
    steps_text = f"{pluralize(cost.steps, 'step')}, goodput {cost.goodput:.1%}"
    yield "full run", f"{time}   ({low} … {high}) for {steps_text}"
    price = describe_price(cost, run_section, cluster_noun(result.plan.cluster), is_brief=True)
    if cost.money is None:
        yield "cost", price
    else:
        money, low, high = map(format_dollars, (cost.money, *run_range.cost_interval))
        yield "cost", f"{money}   ({low} … {high}) at {price}"
    yield "budget", describe_budget(result)


def format_heading(result: Prediction) -> str:
    """Format the title with the parameter count, and a line on the hardware."""
    model = result.job.model
    title = f"{result.plan.title or model.name} ({format_parameter_count(model)})"
    return f"{wrap_line(title)}\n{wrap_line(format_hardware(result), '  ')}"


def format_hardware(result: Prediction) -> str:
    """Format the model's name and the hardware."""
    plan = result.plan
    model_name = result.job.model.name
    devices_text = pluralize(result.world_size, cluster_noun(plan.cluster))
    nodes_text = " + ".join(
        format_nodes(num_nodes, plan.cluster.gpus_per_node, device)
        for device, num_nodes in count_nodes_by_device(plan.cluster)
    )
    return f"{model_name} on {devices_text}: {nodes_text}"


def list_layout_lines(result: Prediction) -> list[str]:
    """Return lines on the parallel layout, the micro-batches, the objective and the workers."""
    plan = result.plan
    parallelism = plan.parallelism
    training = plan.training
    schedule_text = f", {parallelism.schedule} schedule" if parallelism.pipeline > 1 else ""

    # A micro-batch is "of size 4", or for sequences "of 4 x 8,192 tokens". RL has its own wording.
    microbatches_text = pluralize(plan.num_microbatches, "micro-batch", "micro-batches")
    if len(counts := set(get_resolved_plan(result).microbatches_per_replica)) > 1:
        microbatches_text = f"{min(counts)} to {max(counts)} micro-batches"
    if (length := result.job.model.tokens_per_sample) > 1:
        microbatches_text += f" of {plan.batch.micro} x {length:,} tokens"
    else:
        microbatches_text += f" of size {plan.batch.micro}"
    if result.rollout:
        microbatches_text = rollout_text.format_micro_batches(result.rollout)

    # Every other mode recomputes only a part of a block, and so is named as a selective one.
    recompute_labels = {"none": "no", "selective": "selective", "full": "full"}
    recompute = recompute_labels.get(parallelism.recompute, f"selective ({parallelism.recompute})")
    if parallelism.recompute == "selective" and parallelism.recompute_modules:
        recompute = f"selective ({', '.join(parallelism.recompute_modules)})"
    precision = training.precision + ("" if training.fraction is None else f".{training.fraction}")
    lines = [
        format_layout(result) + schedule_text,
        f"{microbatches_text}, {recompute} activation checkpointing, {precision}",
        *list_split_lines(result),
        *map(format_layer_rule, parallelism.layers),
        *_list_automatic_choices(result),
        *describe_objective(result.job.resolved),
        *rollout_text.list_layout_lines(result.rollout),
    ]
    if result.run and not has_equal_steps(plan):
        lines.append(summarize_workers(result.run))
    return lines


def _list_automatic_choices(result: Prediction) -> list[str]:
    """Return a line with the keys whose values were chosen for speed and memory, if any."""
    keys = [each.key for each in iter_automatic_choices(result.plan) if each.origin == "automatic"]
    if (
        result.rollout
        and result.rollout.section.offload is None
        and result.rollout.memory.offloaded
    ):
        keys.append("rollout.offload")
    return [f"chosen automatically: {', '.join(keys)}"] if keys else []


def format_layout(result: Prediction) -> str:
    """Format the layout, such as `TP 2 (SP) x PP 4 (VPP 2) x DP 8 (ZeRO-1)`."""
    parallelism = result.plan.parallelism
    vpp_text = f" (VPP {parallelism.virtual_stages})" if parallelism.virtual_stages > 1 else ""
    dimension_texts = [
        f"TP {parallelism.tensor}" + (" (SP)" if parallelism.sequence else ""),
        f"PP {parallelism.pipeline}{vpp_text}",
    ]
    if parallelism.context > 1:
        dimension_texts.append(f"CP {parallelism.context}")
    sharding_text = _format_sharding(result.job.plan.parallelism, parallelism.num_replicas)
    dimension_texts.append(f"DP {parallelism.data}{sharding_text}")
    return " x ".join(dimension_texts)


def _format_sharding(parallelism: ParallelismSection, num_replicas: int) -> str:
    """Format the EP size and ZeRO stage within the data-parallel ranks."""
    phrases = []
    if parallelism.expert > 1:
        phrases.append(f"EP {parallelism.expert}")
        if parallelism.has_unsharded_experts:
            phrases.append("expert TP 1")
    if parallelism.zero:
        name = f"ZeRO-{parallelism.zero}"
        if parallelism.zero == 3:
            name += "/HSDP" if parallelism.shard < parallelism.num_replicas else "/FSDP"
        if parallelism.shard < num_replicas:
            name += f" in groups of {parallelism.shard}"
        phrases.append(name)
    return f" ({', '.join(phrases)})" if phrases else ""


def format_parameter_count(model: Model) -> str:
    """Format the parameter count, with trainable or active ones if those are fewer."""
    text = f"{model.total_parameters:,} parameters"
    is_frozen_in_part = any(
        layer.frozen_operators for layer in model.layer_counts if layer.has_forward
    )
    if is_frozen_in_part:
        return f"{text}, {model.parameters:,} trainable"
    if model.active_parameters < model.parameters:
        return f"{text}, {model.active_parameters:,} active per token"
    return text


def memory_verdict(result: Prediction) -> str:
    """Return the job's verdict in words, with the point at which a guess turns it."""
    if result.launch_problems:
        return CANNOT_LAUNCH
    verdict = format_verdict(result.fits, is_oom=is_out_of_memory(result))
    if limits := format_fit_limits(result):
        return limits if result.fits == "yes" else f"{verdict} ({limits})"
    return verdict


def format_memory_fit(result: Prediction) -> str:
    """State whether the job launches and fits, with its peak memory and the capacity."""
    device = result.memory_device
    peak = format_memory(result.memory_peak_bytes)
    capacity = format_memory(device.memory)
    usage = f"peak {peak} of {capacity} per {device_noun(device)}"
    if problems := result.launch_problems:
        return f"{CANNOT_LAUNCH}: {'; '.join(dict.fromkeys(problems))} ({usage} if it ran)"
    if result.rollout and not result.rollout.generators.fits:
        return rollout_text.format_generator_oom(result.rollout)
    text = f"{memory_verdict(result)}: {usage}"
    if len(result.gpu_types) > 1:
        text += f" on {device.name}"
    if result.memory_when == LOADING:
        return f"{text} while loading: each GPU gets the whole quantized model before it is sharded"
    if result.memory_when.startswith(EVALUATION_PASS):
        text += f" in evaluation (batch size {result.plan.batch.evaluation})"
    if format_fit_limits(result):
        text += " at the guessed size"
    if result.fits != get_peak_verdict(result):
        return f"{text}, if the loss is fused"
    if result.rollout:
        return f"{text}, {rollout_text.format_memory_phase(result.rollout)}"
    if result.fits == "close":
        low, high = map(format_memory, peak_interval(result.memory))
        text += f" (likely {low} … {high})"
    return text


def format_interval_label(*, is_measured: bool) -> str:
    """Label the 90% prediction interval, as `assumed` if no similar runs were measured."""
    return "90% interval" if is_measured else "assumed 90% interval"


def scale_interval(result: Prediction, value: float) -> list[float]:
    """Return the two bounds of a figure that is proportional to the step time, such as a cost."""
    return [*get_uncertainty(result).interval.times(value)]


def format_step_time_interval(result: Prediction) -> str:
    """Format the step time and its prediction interval."""
    low, high = (
        format_quantity(bound, "s") for bound in scale_interval(result, result.step_time_s)
    )
    time = format_quantity(result.step_time_s, "s")
    if condition := TIME_CONDITIONS.get(result.status):
        time += f" {condition}"
    name = format_interval_label(is_measured=get_uncertainty(result).is_measured)
    return f"{time}   ({name}: {low} … {high})"


def get_throughput(result: Prediction) -> tuple[PerSecond, str]:
    """Return the total throughput and its unit: tokens/s, or samples/s without tokens."""
    if result.job.model.tokens_per_sample > 1:
        return result.tokens_per_s, "tokens/s"
    return result.samples_per_s, "samples/s"


def _format_throughput(result: Prediction) -> str:
    rate, unit = get_throughput(result)
    total_text = f"{format_rate(rate)} {unit}"
    if unit != "samples/s":
        total_text += f", {format_rate(result.samples_per_s)} samples/s"
    if result.world_size == 1:
        return total_text
    noun = cluster_noun(result.plan.cluster)
    return f"{format_rate(rate / result.world_size)} {unit} per {noun}   (total: {total_text})"


def format_causal_mfu(result: Prediction) -> str:
    """Format the MFU without masked attention FLOPs; empty if nearly the same."""
    causal_mfu = result.causal_mfu
    if causal_mfu > (1 - _MIN_CAUSAL_MFU_GAP) * result.mfu:
        return ""
    return f"{format_mfu(causal_mfu)} with causal attention FLOPs halved"


def _describe_mfu(result: Prediction) -> str:
    text = format_mfu(result.mfu)
    if low_precision_format := LOW_PRECISION_FORMATS.get(result.job.plan.training.precision):
        text += f" of the {low_precision_format.peak_dtype.upper()} peak"
    flop_rate = format_quantity(result.device_flop_per_s, "FLOP/s")
    text += f", {flop_rate} per {cluster_noun(result.plan.cluster)}"
    if causal_text := format_causal_mfu(result):
        text += f"   ({causal_text})"
    return text


def format_calibration(result: Prediction) -> str:
    """Name the calibration profile and the measurements that support it, for each GPU type."""
    if not result.gpu_types:
        return _format_device_calibration(result, result.job)
    jobs = list_device_jobs(result)
    texts = (
        f"{job.cluster.device.name}: {_format_device_calibration(result, job)}" for job in jobs
    )
    return ". ".join(texts)


def _format_device_calibration(result: Prediction, job: ScheduledPlan) -> str:
    name = f"profile {job.profile.name}"
    if calibration_record := get_calibration_record(job.profile, job.cluster.device):
        return f"{name}, {_describe_calibration_runs(calibration_record, job.cluster)}"
    if has_measured_compute_time(get_resolved_plan(result)):
        text = f"compute times from the plan, the rest from {name}"
    elif job.profile.error:
        return f"{name}, from its own measurements"
    elif job.profile.is_layered:
        return f"{name}; {_describe_rate_sources(job)}"
    else:
        text = f"{name} (--sources says what it was fitted to)"
    has_links = has_measured_links(result.cluster, job.profile)
    return text if has_links else f"{text}; interconnect not calibrated"


def _describe_calibration_runs(calibration: CalibrationRecord, cluster: Cluster) -> str:
    """Describe the runs a calibration profile was fitted to, and any links they did not use."""
    num_runs = len(calibration.runs)
    max_gpus = max(
        1 if measurement.is_one_rank else measurement.sizes.get("gpus", 1)
        for measurement in calibration.runs
    )
    text = f"fitted to {pluralize(num_runs, 'measured run')}"
    up_to = "up to " if num_runs > 1 else ""
    text += f" on {up_to}{pluralize(round(max_gpus), 'GPU')}"
    uncalibrated = sorted(link_parameters(cluster) - set(calibration.spreads))
    return f"{text}; no run shows {' or '.join(uncalibrated)}" if uncalibrated else text


def _describe_rate_sources(job: ScheduledPlan) -> str:
    """Say whether the device's kernel throughputs come from microbenchmarks."""
    device = job.cluster.device
    if not has_measured_gemms(device):
        return "no microbenchmarks of this device; typical software and site"
    kernel = resolve_attention_kernel(job.plan, job.model, device, job.profile)
    attention = "" if materializes_attention_scores(job.model) else f", {kernel} attention"
    grouped_gemm = job.profile.moe.grouped_gemm
    experts = "" if grouped_gemm == "fused" else f", {grouped_gemm} grouped GEMMs"
    is_customized = job.profile.parameters != default_parameter_values()
    site = "the profile's" if is_customized else "typical"
    is_slowed = takes_gh200_fit(job.plan, device, job.profile)
    fit = " of H100 and H200, slowed by a fit to GH200 runs" if is_slowed else ""
    return f"kernels from microbenchmarks{fit}{attention}{experts}; {site} software and site"
