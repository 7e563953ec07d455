"""Import Megatron-LM's options for MoE layers, CUDA graphs and the optimizer's states."""

from __future__ import annotations

from rehearsal.simulator.interop.importing.megatron.command_options import CommandOptions
from rehearsal.simulator.interop.importing.plan_builder import PlanBuilder
from rehearsal.simulator.interop.importing.questions import ASK_OPTIMIZER
from rehearsal.simulator.interop.importing.versions import Releases
from rehearsal.simulator.planning.libraries.families.megatron import (
    MEGATRON_FP8_RECIPES,
    MEGATRON_GRAPH_MODULES,
    MEGATRON_MOMENT_OPTIONS,
    MEGATRON_OPTIONS,
)
from rehearsal.simulator.planning.libraries.option_names import to_plan_value
from rehearsal.simulator.profiles.moe_software import DEEPEP_DISPATCHERS

_WHOLE_LAYER = ("attention", "mlp", "moe")
_NEW_DEFAULTS_SINCE = (0, 21)
_OLD_DEFAULTS = {"training.grouped_gemm": "loop", "training.moe_dispatcher": "allgather"}


def read_moe_software(options: CommandOptions, builder: PlanBuilder, *, is_legacy: bool) -> None:
    """Fill in how the experts, the router and the dispatcher of an MoE model run."""
    # The flags are read before the early return, so a dense model does not report them as unread.
    has_loop = options.has(*MEGATRON_OPTIONS.accepted("training.grouped_gemm=loop"))
    has_grouped_gemm = options.has(MEGATRON_OPTIONS["training.grouped_gemm"])
    has_permute_fusion = options.has(MEGATRON_OPTIONS["training.permute_fusion"])
    has_router_fusion = options.has(MEGATRON_OPTIONS["training.router_fusion"])
    is_balanced = options.has(MEGATRON_OPTIONS["parallelism.expert_imbalance=1"])
    dispatcher = _read_dispatcher(options, builder)
    has_ep = builder.get_int("parallelism.expert") > 1
    if not has_ep and not builder.has_experts():
        return

    capacity_factor = options.get_float(MEGATRON_OPTIONS["model.capacity_factor"])
    if capacity_factor and capacity_factor > 0:
        builder.set("model.capacity_factor", capacity_factor)
    # Without a flag, old versions run a loop, and so does a job whose log lists all values.
    # Otherwise the default depends on the release, and must be guessed.
    if has_loop or (not has_grouped_gemm and (is_legacy or options.has_defaults)):
        builder.set("training.grouped_gemm", "loop", "the experts run one after another")
    elif not has_grouped_gemm:
        _guess_default("training.grouped_gemm", "transformer-engine", builder)
    if dispatcher != "hybridep":
        builder.set("training.permute_fusion", has_permute_fusion)
    builder.set("training.router_fusion", has_router_fusion or None)
    if is_balanced and has_ep:
        builder.set("parallelism.expert_imbalance", 1.0, "balance is forced")

    # The dispatcher matters only if tokens move between ranks.
    if has_ep or builder.get_int("parallelism.tensor") > 1:
        builder.set("training.moe_dispatcher", dispatcher)
        if not is_legacy:
            _guess_default("training.moe_dispatcher", "nccl", builder)
    key = "training.shared_expert_overlap"
    if has_ep and dispatcher != "allgather" and options.has(MEGATRON_OPTIONS[key]):
        builder.set(key, has_shared_experts(builder) or None)
        if key in builder.values and not dispatcher:
            builder.set("training.moe_dispatcher", "nccl", "shared experts overlap only with it")


def _guess_default(key: str, value: str, builder: PlanBuilder) -> None:
    remark = f'the default of Megatron-Core 0.21; earlier releases have "{_OLD_DEFAULTS[key]}"'
    builder.guess(key, value, remark)


def apply_megatron_release(releases: Releases, builder: PlanBuilder) -> None:
    """Replace the guessed MoE defaults if the job is known to run an earlier Megatron-Core."""
    for key, value in _OLD_DEFAULTS.items():
        if builder.is_guess(key) and releases.end <= _NEW_DEFAULTS_SINCE:
            builder.set(key, value, "the default of the job's Megatron-Core")


def has_shared_experts(builder: PlanBuilder) -> bool:
    """Return whether the imported model has shared experts."""
    shape = builder.build_shape()
    return bool(shape and shape.experts and shape.experts.shared_ffn_hidden)


def _read_dispatcher(options: CommandOptions, builder: PlanBuilder) -> str | None:
    """Return the value of `training.moe_dispatcher`, or None if no option selects one."""
    backend_option, deepep_flag = MEGATRON_OPTIONS.accepted("parallelism.expert_neighbours")
    kind = options.get_text(MEGATRON_OPTIONS["training.moe_dispatcher"])
    backend = options.get_text(backend_option)
    has_flag = options.has(deepep_flag)
    if kind not in {None, "flex"}:
        return "allgather" if kind == "allgather" else "nccl"
    if backend in DEEPEP_DISPATCHERS:
        return backend
    if backend:
        builder.warn(options.describe(backend_option), "modelled as DeepEP")
    return "deepep" if kind or backend or has_flag else None


def read_cuda_graphs(options: CommandOptions, builder: PlanBuilder) -> None:
    """Fill in whether the whole step, each layer or single modules have CUDA graphs."""
    graph_option, old_flag = MEGATRON_OPTIONS.accepted("training.cuda_graph")
    implementation = options.get_text(graph_option) or "none"
    scope = [
        name
        for option in MEGATRON_OPTIONS.accepted("training.cuda_graph_modules")
        for word in options.get_list(option)
        for name in word.split(",")
    ]
    if not options.has(old_flag, "external-cuda-graph") and implementation == "none":
        return
    if "full_iteration" in (implementation, *scope):
        builder.set("training.cuda_graph", True)
        return
    modules = filter(None, (to_plan_value(MEGATRON_GRAPH_MODULES, name) for name in scope))
    builder.set("training.cuda_graph_modules", list(dict.fromkeys(modules) or _WHOLE_LAYER))


def read_optimizer_offload(options: CommandOptions, builder: PlanBuilder) -> None:
    """Read the share of the optimizer that runs on the CPU."""
    fraction = options.get_float(MEGATRON_OPTIONS["training.offload_fraction"])
    if options.has(*MEGATRON_OPTIONS.accepted("training.offload")) and fraction != 0:
        builder.set("training.offload", True)
        builder.set("training.offload_fraction", None if fraction == 1 else fraction)


def read_fp8_param_gather(options: CommandOptions, builder: PlanBuilder) -> None:
    """Read whether weights are stored in FP8; leave the option unread where it is not modelled."""
    key = "training.fp8_param_gather"
    values = builder.values
    is_fp8 = values.get("training.precision") in MEGATRON_FP8_RECIPES
    if is_fp8 and values.get("parallelism.zero") == 1 and "model.lora_rank" not in values:
        builder.set(key, options.has(MEGATRON_OPTIONS[key]) or None)
        options.has("reuse-grad-buf-for-mxfp8-param-ag")  # which the key implies
    elif values.get("parallelism.zero") == 3 and options.has(MEGATRON_OPTIONS[key]):
        # Only a few layers are gathered at a time, so the peak hardly changes.
        reason = "parameters are modelled as gathered in 16 bits"
        builder.warn(options.describe(MEGATRON_OPTIONS[key]), reason)


def read_precision_aware_adam(options: CommandOptions, builder: PlanBuilder) -> None:
    """Read whether Transformer Engine's Adam keeps its states in fewer bits."""
    key = "training.precision_aware_optimizer"
    moments = [options.get_text(name) or "fp32" for name in MEGATRON_MOMENT_OPTIONS]
    if not options.has(MEGATRON_OPTIONS[key]):
        return
    if all(dtype.endswith("16") for dtype in moments):
        builder.set("training.optimizer", "adam-bf16")
        return
    if all(dtype.endswith("8") for dtype in moments):
        builder.set("training.optimizer", "adam-8bit", "both moments are in fp8")
        return
    for name, dtype in zip(MEGATRON_MOMENT_OPTIONS, moments, strict=True):
        if not dtype.endswith("32"):
            builder.ask(options.describe(name), ASK_OPTIMIZER)
    if not options.has(MEGATRON_OPTIONS["training.offload"]):  # the CPU optimizer only requires it
        builder.set(key, True)
