"""Reject plans with features that real torch.distributed runs do not support."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from itertools import pairwise

from rehearsal.calibration.backend.async_training.worker_plans import async_plan_issues
from rehearsal.calibration.backend.errors import UnrunnableError
from rehearsal.calibration.backend.plan_support.plan_key_support import (
    UNSUPPORTED_MESSAGE,
    unsupported_key_issues,
)
from rehearsal.calibration.backend.training.training_task import TORCH_DTYPE_NAMES
from rehearsal.calibration.capture.build_function_path import split_build_function_path
from rehearsal.models.built_in.non_transformer_catalogue import NON_TRANSFORMERS
from rehearsal.models.dataflow import FIRST_TOKEN, LAST_TOKEN
from rehearsal.models.elementwise.elementwise_functions import HeadGains, Heads, Routing
from rehearsal.models.model import Model
from rehearsal.models.operators import Elementwise, Linear
from rehearsal.simulator.errors import PlanError, PlanIssue
from rehearsal.simulator.planning.libraries.layout_support_check import UNSUPPORTED, qualify_key
from rehearsal.simulator.planning.libraries.pytorch_pipeline_limits import BACKEND_LIMITS
from rehearsal.simulator.planning.model_setup.layer_settings import (
    balances_context,
    neuron_split_layers,
)
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.planning.text.toml_writer import toml_value
from rehearsal.simulator.prediction.workers.schemes.scheme_registry import SCHEMES
from rehearsal.simulator.primitives.compression.codecs import MAX_TOP_K_LENGTH

_LORA_KERNELS = (" adapter sum", " adapter gradient")  # run by the LoRA module

_ALLOWED_VALUES_WITH_MODULE: dict[str, tuple[object, ...]] = {
    "parallelism.tensor": (1,),
    "parallelism.context": (1,),
    "parallelism.pipeline": (1,),
    "parallelism.expert": (1,),
    "parallelism.zero": (0, 3),
    "parallelism.recompute": ("none", "full"),
    "synchronization.scheme": ("all-reduce",),
    "training.precision": ("fp32", "tf32", "bf16"),
}


def check_module_support(plan: ResolvedPlan, module: str | None) -> None:
    """Raise `PlanError` if `--module` is missing for a captured model, or unsupported."""
    if issues := list(_module_issues(plan, module)):
        raise PlanError(issues)


def resolve_module_target(module: str) -> str:
    """Make the path in `FILE.py:FUNCTION` absolute, so that every rank finds it.

    Raises:
        UnrunnableError: There is no such file.
    """
    file, function = split_build_function_path(module)
    if not file.is_file():
        raise UnrunnableError(f"--module {file}: no such file")
    return f"{file.absolute()}:{function}"


def _module_issues(plan: ResolvedPlan, module: str | None) -> Iterator[PlanIssue]:
    is_captured = plan.built_model.is_captured
    if module is None:
        if is_captured:
            problem = "a capture holds no code to run"
            yield PlanIssue("model.file", problem, "pass --module FILE.py:FUNCTION")
        return
    if not is_captured:
        hint = f"run `simulate capture {module} --out net.json`, and name that file"
        yield PlanIssue("model.file", "--module needs the module's capture", hint)
    for plan_key, allowed_values in _ALLOWED_VALUES_WITH_MODULE.items():
        section, _, key_name = plan_key.partition(".")
        value = getattr(getattr(plan, section), key_name)
        if value not in allowed_values:
            problem = f"--module runs DDP and FSDP only, not {toml_value(value)}"
            yield PlanIssue(
                plan_key, problem, f"allowed: {', '.join(map(toml_value, allowed_values))}"
            )
    if plan.parallelism.layers:
        problem = "--module does not apply per-layer settings"
        yield PlanIssue("parallelism.layers", problem, "remove them")


def is_routing_balanced(plan: ResolvedPlan) -> bool:
    """Return whether every rank routes equally many tokens to each expert.

    A real run sends each token to the experts `(token * top_k + choice) % num_experts`, where
    `token` is its sequence position and `choice < top_k`. The balance thus depends on which
    positions a rank holds.
    """
    model = plan.built_model
    routings = {
        operator.function
        for layer in model.layers
        for operator in layer.operators
        if isinstance(operator, Elementwise) and isinstance(operator.function, Routing)
    }
    return all(
        _routes_evenly(token_indices, routing)
        for routing in routings
        for token_indices in _token_indices_by_rank(plan, model)
    )


def _token_indices_by_rank(plan: ResolvedPlan, model: Model) -> Iterator[list[int]]:
    """Yield the sequence positions of each context- and sequence-parallel rank."""
    parallelism = plan.parallelism
    seq_len = model.tokens_per_sample
    cp_size = parallelism.context
    is_load_balanced = balances_context(parallelism, model)
    num_chunks = 2 * cp_size if cp_size > 1 and is_load_balanced else cp_size
    chunk_length = seq_len // num_chunks
    chunks = [list(range(n * chunk_length, (n + 1) * chunk_length)) for n in range(num_chunks)]
    sp_size = parallelism.tensor if parallelism.sequence else 1
    for cp_rank in range(cp_size):
        local_tokens = chunks[cp_rank] + (chunks[-1 - cp_rank] if num_chunks > cp_size else [])
        bounds = [sp_rank * len(local_tokens) // sp_size for sp_rank in range(sp_size + 1)]
        for start, end in pairwise(bounds):
            yield local_tokens[start:end]


def _routes_evenly(token_indices: list[int], routing: Routing) -> bool:
    tokens_per_expert = Counter(
        (token * routing.top_k + choice) % routing.num_experts
        for token in token_indices
        for choice in range(routing.top_k)
    )
    return (
        len(tokens_per_expert) == routing.num_experts and len(set(tokens_per_expert.values())) == 1
    )


def check_runnable(plan: ResolvedPlan, *, is_timed: bool = False) -> None:
    """Raise `PlanError` listing each feature of the plan that real runs do not support.

    Args:
        plan: A plan to which `apply_backend_overrides` has been applied.
        is_timed: Whether steps sleep for their predicted duration (`--compute timed`).
    """
    issues = list(_plan_issues(plan))
    # GPU types and slowdowns describe the hardware, but random delays would have to be injected.
    if (plan.cluster.jitter or plan.cluster.pauses) and not is_timed:
        problem = f"delaying nodes at random {UNSUPPORTED_MESSAGE}"
        hint = "remove jitter and pauses, or use --compute timed"
        issues.append(PlanIssue("cluster", problem, hint))
    if plan.synchronization.by_layer and is_timed:
        problem = f"layer-wise parameter averaging with --compute timed {UNSUPPORTED_MESSAGE}"
        hint = "remove the key, or use --compute real"
        issues.append(PlanIssue("synchronization.by_layer", problem, hint))
    if issues:
        raise PlanError(issues)


def _plan_issues(plan: ResolvedPlan) -> Iterator[PlanIssue]:
    parallelism = plan.parallelism
    if plan.synchronization.spec.has_independent_workers:
        yield from async_plan_issues(plan)
    yield from unsupported_key_issues(plan.source)
    yield from _parameter_server_issues(plan)
    yield from _compression_issues(plan)
    yield from _fixed_point_issues(plan)
    yield from _muon_issues(plan)
    yield from _rollout_issues(plan)
    yield from _model_issues(plan)
    yield from _sequence_issues(plan)
    yield from _tensor_parallel_issues(plan)
    yield from _zero_issues(plan)
    yield from _simulation_only_issues(plan)
    yield from _torch_issues(plan)
    if parallelism.num_replicas == 1 and neuron_split_layers(parallelism, plan.built_model):
        problem = "splitting a layer by neurons needs more than one data-parallel rank"
        yield PlanIssue("parallelism.layers", problem, 'remove split = "neurons"')


def _parameter_server_issues(plan: ResolvedPlan) -> Iterator[PlanIssue]:
    """Yield an issue for each setting that real synchronous parameter servers cannot run."""
    if not plan.data_parallel.uses_servers:
        return
    parallelism = plan.parallelism
    key = "synchronization.scheme"
    if parallelism.pipeline > 1:
        problem = f"a parameter server with pipeline parallelism {UNSUPPORTED_MESSAGE}"
        yield PlanIssue(key, problem, "set pipeline = 1", related_keys=("parallelism.pipeline",))
    if plan.built_cluster.gpus_per_node % parallelism.tensor:
        problem = f"a parameter server with tensor parallelism across nodes {UNSUPPORTED_MESSAGE}"
        hint = "let tensor divide gpus_per_node"
        yield PlanIssue(key, problem, hint, related_keys=("parallelism.tensor",))
    if plan.synchronization.sum_on == "devices":
        problem = f"sharding the reduction across a node's devices {UNSUPPORTED_MESSAGE}"
        yield PlanIssue("synchronization.sum_on", problem, 'use "device" or "host"')


def _compression_issues(plan: ResolvedPlan) -> Iterator[PlanIssue]:
    sync = plan.synchronization
    parallelism = plan.parallelism
    if sync.compression is None:
        return
    # Independent workers compress their whole shard as one vector.
    shard_size = plan.built_model.parameters / (parallelism.tensor * parallelism.pipeline)
    is_one_vector = sync.spec.has_independent_workers or not sync.overlap
    if sync.compression == "top-k" and is_one_vector and shard_size > MAX_TOP_K_LENGTH:
        problem = f"top-k has 32-bit indices, which cannot address {shard_size:,.0f} values per GPU"
        yield PlanIssue("synchronization.compression", problem, "use more TP or PP, or random-k")
    has_sharded_buckets = parallelism.zero in {1, 2} and not plan.data_parallel.uses_zero_redundancy
    is_power_sgd = sync.compression == "power-sgd"
    conflicts = {
        "synchronous parameter servers": plan.data_parallel.uses_servers,
        "bucketed gradient sharding": has_sharded_buckets and parallelism.num_replicas > 1,
        "per-layer sharding": any(
            rule.zero is not None or rule.split == "neurons" for rule in parallelism.layers
        ),
        "compression_between_nodes": is_power_sgd and sync.compression_between_nodes,
    }
    for feature_name in (feature_name for feature_name, is_used in conflicts.items() if is_used):
        problem = f"{sync.compression} compression with {feature_name} {UNSUPPORTED_MESSAGE}"
        yield PlanIssue("synchronization.compression", problem, "remove the key")


def _fixed_point_issues(plan: ResolvedPlan) -> Iterator[PlanIssue]:
    """Yield an issue for each setting that real runs cannot combine with fixed point."""
    training = plan.training
    parallelism = plan.parallelism
    sync = plan.synchronization
    if not training.precision.startswith("fixed"):
        return
    if training.optimizer not in {"sgd", "momentum"}:
        problem = f"the state of {training.optimizer} underflows in fixed point"
        yield PlanIssue("training.optimizer", problem, "allowed: sgd, momentum")
    parallel_axes = ("tensor", "pipeline", "context", "expert")
    conflicts = {
        **{f"parallelism.{name}": getattr(parallelism, name) > 1 for name in parallel_axes},
        "parallelism.zero": parallelism.zero > 0,
        "parallelism.layers": bool(parallelism.layers),
        "synchronization.scheme": not sync.spec.reduces_in_step,
        "synchronization.compression": sync.compression is not None,
        "training.parameter_precision": plan.param_precision != training.precision,
    }
    for key in (key for key, is_used in conflicts.items() if is_used):
        yield PlanIssue(
            key, f"this setting with {training.precision} {UNSUPPORTED_MESSAGE}", "remove it"
        )


def _muon_issues(plan: ResolvedPlan) -> Iterator[PlanIssue]:
    """Yield an issue if Muon would have to run where the weights are not known as matrices."""
    if plan.training.optimizer != "muon":
        return
    sync = plan.synchronization
    updates_on_servers = sync.has_central_servers and not SCHEMES[sync.scheme].has_optimizer
    conflicts = {
        "on parameter servers": updates_on_servers or plan.data_parallel.uses_servers,
        "in a captured model": plan.built_model.is_captured,
        'with split = "neurons"': bool(neuron_split_layers(plan.parallelism, plan.built_model)),
    }
    for place in (place for place, is_used in conflicts.items() if is_used):
        problem = f"Muon {place} {UNSUPPORTED_MESSAGE}"
        yield PlanIssue("training.optimizer", problem, "choose another optimizer")


def _rollout_issues(plan: ResolvedPlan) -> Iterator[PlanIssue]:
    """Yield an issue for each setting that real runs cannot combine with generation."""
    if plan.source.rollout is None:
        return
    parallelism = plan.parallelism
    training = plan.training
    has_ep = parallelism.expert > 1
    is_fixed = training.precision.startswith("fixed")
    conflicts = (
        (training.objective == "ppo", "training.objective", "PPO's critic", 'use "grpo"'),
        (has_ep and parallelism.zero == 3, "parallelism.zero", "RL with EP and ZeRO-3", "use 1"),
        (
            has_ep and training.precision == "fp16",
            "training.precision",
            "RL with EP in fp16",
            "use bf16",
        ),
        (is_fixed, "training.precision", "RL in fixed point", "use bf16"),
        (
            bool(parallelism.layers),
            "parallelism.layers",
            "RL with per-layer settings",
            "remove them",
        ),
        (
            bool(plan.synchronization.compression),
            "synchronization.compression",
            "RL with compression",
            "remove it",
        ),
    )
    for is_used, key, feature, hint in conflicts:
        if is_used:
            yield PlanIssue(key, f"{feature} {UNSUPPORTED_MESSAGE}", hint)


def _model_issues(plan: ResolvedPlan) -> Iterator[PlanIssue]:
    """Yield issues for operators and dtypes that have no torch implementation."""
    model = plan.built_model
    if model.shape and model.shape.is_classifier and plan.model.file:  # else a key names it
        problem = f"the classification head of {model.name} {UNSUPPORTED_MESSAGE}"
        yield PlanIssue("model.file", problem, "run it in Transformers with --library")
    # `images_per_sample` is rejected by itself, and idle encoders are not built.
    layers = () if model.has_images else [layer for layer in model.layers if not layer.is_vision]
    for operator in (op for layer in layers for op in layer.operators):
        if (
            isinstance(operator, Elementwise)
            and operator.function is None
            and not operator.name.endswith(_LORA_KERNELS)
        ):
            problem = f"{operator.name!r} of {model.name} {UNSUPPORTED_MESSAGE}"
            alternative_name = f"{model.name}-no-aux"
            if alternative_name not in NON_TRANSFORMERS:
                alternative_name = "another model"
            yield PlanIssue("model.name", problem, f"try {alternative_name}")
            break
    for key in ("precision", "gradient_precision", "parameter_precision"):
        precision = getattr(plan.training, key)
        if precision is not None and precision not in TORCH_DTYPE_NAMES:
            hint = f"allowed: {', '.join(TORCH_DTYPE_NAMES)}"
            yield PlanIssue(f"training.{key}", f"{precision} {UNSUPPORTED_MESSAGE}", hint)
    training = plan.training
    param_precision = plan.param_precision
    is_adaptive = training.optimizer in {"adam", "adagrad", "muon"}
    if param_precision == "fp16" and is_adaptive and not training.master_weights:
        problem = f"{training.optimizer} with fp16 state underflows and gives NaN"
        yield PlanIssue("training.master_weights", problem, "set it to true, or use bf16")


def _sequence_issues(plan: ResolvedPlan) -> Iterator[PlanIssue]:
    """Yield an issue for each unsupported sequence/context-parallel or MoE routing setting."""
    parallelism = plan.parallelism
    is_sequence_sharded = parallelism.sequence or parallelism.context > 1
    for layer in plan.built_model.layers:
        input_names = {name for names in layer.operator_inputs.values() for name in names}
        if input_names & {FIRST_TOKEN, LAST_TOKEN} and is_sequence_sharded:
            key = "parallelism.sequence" if parallelism.sequence else "parallelism.context"
            problem = f"layer '{layer.name}' reads a single token; sharding its sequence "
            hint = f"set it to {'false' if parallelism.sequence else 1}"
            yield PlanIssue(key, problem + UNSUPPORTED_MESSAGE, hint)
    if parallelism.sequence and parallelism.context > 1:
        for index, rule in enumerate(parallelism.layers):
            if rule.context:
                problem = (
                    "a per-layer context setting combined with sequence parallelism"
                    f" {UNSUPPORTED_MESSAGE}"
                )
                key = f"parallelism.layers[{index}].context"
                yield PlanIssue(key, problem, "set sequence = false, or remove the key")
    if not is_routing_balanced(plan):
        problem = (
            "real runs need balanced routing, but a rank's tokens do not split evenly"
            " across the experts"
        )
        hint = "use a longer sequence or fewer experts"
        yield PlanIssue("model.sequence_length", problem, hint)
    if parallelism.has_unsharded_experts:
        problem = f"placing different experts on the tensor-parallel ranks {UNSUPPORTED_MESSAGE}"
        yield PlanIssue("parallelism.expert_tensor", problem, "remove the key")


def _tensor_parallel_issues(plan: ResolvedPlan) -> Iterator[PlanIssue]:
    """Yield an issue for each layer type that real runs cannot split by tensor parallelism."""
    parallelism = plan.parallelism
    tp_size = plan.parallelism.tensor
    if tp_size > 1 and parallelism.pipeline > 1 and plan.built_model.smallest_spatial_output:
        problem = f"a pipeline of spatially partitioned layers {UNSUPPORTED_MESSAGE}"
        yield PlanIssue("parallelism.pipeline", problem, "set it to 1")
    for layer in plan.built_model.layers:
        for previous_operator, operator in pairwise(layer.operators):
            function = getattr(operator, "function", None)
            if isinstance(function, HeadGains) and tp_size > 1 and not parallelism.sequence:
                problem = (
                    f"QK norm on {tp_size} tensor-parallel ranks without sequence parallelism "
                )
                hint = "set it to true, or set tensor = 1"
                yield PlanIssue("parallelism.sequence", problem + UNSUPPORTED_MESSAGE, hint)
                return
            if not isinstance(function, Heads) or not isinstance(previous_operator, Linear):
                continue
            num_kv_heads = previous_operator.out_features // (
                (function.heads_per_group + 2) * function.head_dim
            )
            if num_kv_heads % tp_size:
                problem = (
                    f"replicating {num_kv_heads} KV heads across {tp_size} tensor-parallel ranks "
                )
                yield PlanIssue(
                    "parallelism.tensor", problem + UNSUPPORTED_MESSAGE, f"set it to {num_kv_heads}"
                )
                return


def _per_layer_zero_issues(plan: ResolvedPlan) -> Iterator[PlanIssue]:
    parallelism = plan.parallelism
    training = plan.training
    for index, rule in enumerate(parallelism.layers):
        if rule.zero is None or rule.zero == parallelism.zero or parallelism.num_replicas == 1:
            continue
        key = f"parallelism.layers[{index}].zero"
        if parallelism.zero < 3 or rule.zero or parallelism.pipeline * parallelism.expert > 1:
            problem = (
                f"a layer at ZeRO stage {rule.zero} in a plan with zero = {parallelism.zero}"
                f" {UNSUPPORTED_MESSAGE}"
            )
            hint = (
                "real runs support only stage-0 layers under zero = 3, without"
                " pipeline or expert parallelism"
            )
            yield PlanIssue(key, problem, hint)
        elif training.precision not in {"tf32", plan.param_precision}:
            problem = f"mixing unsharded {plan.param_precision} parameters with sharded ones"
            problem += f" that are all-gathered in {training.precision} {UNSUPPORTED_MESSAGE}"
            yield PlanIssue(key, problem, 'set precision = "fp32"')


def _zero_issues(plan: ResolvedPlan) -> Iterator[PlanIssue]:
    parallelism = plan.parallelism
    yield from _per_layer_zero_issues(plan)
    has_sharded_buckets = parallelism.zero == 2 or (
        parallelism.zero == 1 and parallelism.overlap_gather
    )
    has_sharded_buckets = has_sharded_buckets and parallelism.num_replicas > 1
    if has_sharded_buckets and parallelism.expert > 1:
        problem = f"bucketed gradient sharding with expert parallelism {UNSUPPORTED_MESSAGE}"
        hint = "set zero = 1"
        yield PlanIssue("parallelism.zero", problem, hint)
    if has_sharded_buckets and parallelism.shard == 1:
        problem = "the shard group has one rank, so there is nothing to shard"
        yield PlanIssue("parallelism.shard", problem, "set zero = 0")


def _torch_issues(plan: ResolvedPlan) -> Iterator[PlanIssue]:
    """Yield PyTorch's own limits. A new one belongs in that table, which libraries share."""
    for limit in BACKEND_LIMITS:
        if limit.applies(plan.source, plan.parallelism):
            problem = f"PyTorch{UNSUPPORTED}{limit.name}"
            # A search picks the schedule last, but a scale model keeps it and drops this key.
            key = "recompute" if limit.key == "schedule" else limit.key
            yield PlanIssue(qualify_key(key), problem, limit.hint)


def _simulation_only_issues(plan: ResolvedPlan) -> Iterator[PlanIssue]:
    parallelism = plan.parallelism
    scheme = plan.synchronization.scheme
    if plan.model.lora_rank and scheme != "all-reduce":
        problem = f"LoRA with the {scheme} scheme {UNSUPPORTED_MESSAGE}"
        yield PlanIssue("model.lora_rank", problem, "use all-reduce")
    if parallelism.expert > 1 and parallelism.zero and parallelism.shard < parallelism.num_replicas:
        problem = f"HSDP with expert parallelism {UNSUPPORTED_MESSAGE}"
        yield PlanIssue("parallelism.shard", problem, "remove the key")
