"""Predict the time of one kernel, or a step's GPU time per kernel class."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from fnmatch import fnmatchcase

from rehearsal.calibration.score_files.kernel_plan import KernelPlan, KernelSection
from rehearsal.calibration.score_files.records import CLASS_QUANTITIES, KERNEL_QUANTITY
from rehearsal.models.attention_layers.flash_attention import FlashAttention
from rehearsal.models.experts.moe import ExpertLinear
from rehearsal.models.kernel_work import KernelWork, ShardSpec, memory_kernel
from rehearsal.models.model import Model
from rehearsal.models.operators import BatchedMatmul, Convolution, Linear, Operator
from rehearsal.simulator.errors import PlanError, PlanIssue
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.prediction.freeze import build_plan_profile
from rehearsal.simulator.prediction.resolve import resolve_plan
from rehearsal.simulator.prediction.results.kernel_classes import kernel_class_times
from rehearsal.simulator.prediction.simulation_cost import check_simulation_cost
from rehearsal.simulator.prediction.step.cost_model_builder import build_cost_model
from rehearsal.simulator.prediction.step.job import build_job
from rehearsal.simulator.primitives.workload import Phase
from rehearsal.simulator.profiles.slowdowns import slowdown_parameters
from rehearsal.simulator.timing.op_timing import concat_timings
from rehearsal.units import Seconds

_NAME_IN_MODEL = {
    "rope": "qkv layout",
    "rms-norm": "attention norm",
    "layer-norm": "attention norm",
    "swiglu": "swiglu",
    "gelu": "gelu",
    "residual": "attention residual",
    "cross-entropy": "cross entropy",
}


@dataclass(frozen=True, slots=True)
class ComponentPrediction:
    """Predicted kernel times by quantity. They have no interval, and memory is not modelled."""

    times: Mapping[str, Seconds]
    interval: None = None
    fits: bool = True

    @property
    def quantities(self) -> tuple[str, ...]:
        """The names of the predicted times."""
        return tuple(self.times)

    def quantity(self, name: str) -> float:
        """Return a predicted time by its score file name [s]."""
        return self.times[name]


def predict_kernel_classes(plan: Plan) -> ComponentPrediction:
    """Predict a training step's GPU time per kernel class; 0 for a class that it does not run.

    Raises:
        PlanError: The plan's workers have no common step.
    """
    check_simulation_cost(plan)
    resolved = resolve_plan(plan)
    if resolved.simulates_workers:
        problem = "kernel classes need synchronous training on identical GPUs"
        raise PlanError([PlanIssue("synchronization", problem)])
    job = build_job(resolved)
    times_by_phases = {
        phases: kernel_class_times(job, phases=phases)
        for phases in {phases for _, phases in CLASS_QUANTITIES.values()}
    }
    return ComponentPrediction(
        {
            quantity: times_by_phases[phases].get(kernel_class, 0.0)
            for quantity, (kernel_class, phases) in CLASS_QUANTITIES.items()
        }
    )


def predict_kernel(plan: KernelPlan) -> ComponentPrediction:
    """Predict a kernel's time with the cost model and calibration profile of a training step.

    Raises:
        PlanError: The model lacks the operator, or the operator lacks the direction.
    """
    kernel = plan.kernel
    step = resolve_plan(plan.step)
    cost_model = build_cost_model(step if kernel.in_step else _without_site_slowdowns(step))
    shard = step.timing_shard_spec
    timings = [
        cost_model.item_timing(work, phase)
        for work, phase in _iter_work(kernel, step.built_model, shard)
    ]
    if not timings:
        problem = f"{kernel.operator} has no kernel in direction {kernel.direction}"
        raise PlanError([PlanIssue("kernel.direction", problem)])
    timing = concat_timings(timings)
    time = max(timing.device_time, timing.host_time) if kernel.host else timing.device_time
    return ComponentPrediction({KERNEL_QUANTITY: float(time)})


def _without_site_slowdowns(plan: ResolvedPlan) -> ResolvedPlan:
    """Return a plan whose kernels run as they do alone, in a short burst on a cool GPU."""
    site_values = {
        name: parameter.off
        for name, parameter in slowdown_parameters().items()
        if name.startswith("site.")
    }
    profile = build_plan_profile(plan, site_values)
    return plan.with_profile(replace(profile, in_step=1.0, power_credit=0.0))


def _iter_work(
    kernel: KernelSection, model: Model, shard: ShardSpec
) -> Iterator[tuple[KernelWork, Phase]]:
    """Yield the kernels that a benchmark times, each with the phase that launches it."""
    if kernel.operator == "stream":
        yield memory_kernel("stream", kernel.bytes, launches=kernel.launches), "forward"
        return
    is_gemm = kernel.operator in {"gemm", "grouped-gemm"}
    shard = replace(shard, samples=1 if is_gemm else kernel.batch)
    direction = kernel.direction
    for operator in _build_operators(kernel, model):
        passes: list[tuple[tuple[KernelWork, ...], Phase]] = []
        if direction in {"forward", "both"}:
            passes.append((operator.forward(shard), "forward"))
        if direction in {"input", "backward", "both"}:
            passes.append((operator.backward_input(shard), "backward"))
        if direction in {"weight", "backward", "both"}:
            passes.append((operator.backward_weight(shard), "backward"))
        for works, phase in passes:
            # A GEMM benchmark quantizes its operands beforehand.
            yield from ((work, phase) for work in works if work.flop or not is_gemm)


def _build_operators(kernel: KernelSection, model: Model) -> list[Operator]:
    """Return the operators that a benchmark runs, from `model` if they depend on its settings."""
    operators = [operator for layer in model.layers for operator in layer.operators]
    rows = kernel.rows
    columns = kernel.columns
    inner = kernel.inner
    match kernel.operator:
        case "gemm" if kernel.batch > 1:
            return [BatchedMatmul("gemm", rows, columns, inner, kernel.batch, saved_elements=0)]
        case "gemm":
            return [Linear("gemm", rows, inner, columns, bias=False)]
        case "convolution":
            return [_build_convolution(kernel)]
        case "grouped-gemm":
            # The model's operator keeps its settings, and takes the benchmark's dimensions.
            linear = next(op for op in operators if isinstance(op, ExpertLinear))
            linear = replace(linear, in_features=inner, out_features=columns)
            num_experts = kernel.experts
            return [replace(linear, num_experts=num_experts, rows_per_sample=num_experts * rows)]
        case "attention":
            fused = next((op for op in operators if isinstance(op, FlashAttention)), None)
            if fused is None:
                # Unfused attention consists of several operators.
                return [operator for operator in operators if operator.is_core_attention]
            value_width = kernel.value_width or kernel.key_width
            return [replace(fused, is_causal=kernel.causal, v_head_dim=value_width)]

    # All other benchmarks select the model's operators by name, with glob patterns.
    patterns = _NAME_IN_MODEL.get(kernel.operator, kernel.select).split(",")
    selected = [
        operator
        for operator in operators
        if any(fnmatchcase(operator.name, pattern.strip()) for pattern in patterns)
    ]
    if not selected:
        hint = f"it has {', '.join(dict.fromkeys(operator.name for operator in operators))}"
        raise PlanError([PlanIssue("kernel.select", "matches no operator of the model", hint)])
    return selected


def _build_convolution(kernel: KernelSection) -> Convolution:
    return Convolution(
        "convolution",
        kernel.channels_in,
        kernel.channels_out,
        kernel_size=(kernel.kernel_height, kernel.kernel_width),
        output_size=kernel.output_size,
        input_elements=kernel.channels_in * kernel.height * kernel.width,
        groups=kernel.groups,
        padding=(kernel.padding, kernel.padding),
    )
