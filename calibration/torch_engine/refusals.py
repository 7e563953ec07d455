"""What the torch engine does not run, said as faults of the plan."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import pairwise

from rehearsal.calibration.torch_engine.apart.plans import apart_faults
from rehearsal.calibration.torch_engine.plan_keys import UNSUPPORTED as _BEYOND
from rehearsal.calibration.torch_engine.plan_keys import key_faults
from rehearsal.calibration.torch_engine.routes import is_balanced
from rehearsal.calibration.torch_engine.task import TORCH_FORMATS
from rehearsal.models.functions import HeadGains, Heads, LatentHeads
from rehearsal.models.networks import NETWORKS
from rehearsal.models.operators import Elementwise, Linear
from rehearsal.models.wiring import FIRST_TOKEN, LAST_TOKEN
from rehearsal.simulator.errors import Fault, PlanError
from rehearsal.simulator.lowering.replicas.parameter_servers import is_served
from rehearsal.simulator.lowering.replicas.state_owners import has_owners
from rehearsal.simulator.lowering.replicas.states import kept_precision
from rehearsal.simulator.planning.layer_settings import layer_settings, layers_by_neurons
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.primitives.schedules.table import SCHEDULES

_ADAPTER_KERNELS = (" adapter sum", " adapter gradient")  # the adapter itself runs them


def refuse(plan: Plan, *, is_timed: bool = False) -> None:
    """Refuse what would not be what the plan says.

    Args:
        plan: to run, as `plan_keys.as_run` returns it.
        is_timed: whether its steps take the times that they are given.

    Raises:
        PlanError: with every fault.
    """
    faults = list(_faults(plan))
    if plan.cluster.is_uneven and not is_timed:
        problem = f"slowing down individual nodes {_BEYOND}"
        remedy = "remove stragglers, jitter and pauses"
        faults.append(Fault("cluster", problem, remedy))
    if plan.synchronization.by_layer and is_timed:
        problem = f"layer-wise parameter averaging with --compute timed {_BEYOND}"
        remedy = "remove the key, or use --compute real"
        faults.append(Fault("synchronization.by_layer", problem, remedy))
    if faults:
        raise PlanError(faults)


def _faults(plan: Plan) -> Iterator[Fault]:
    mesh = plan.parallelism
    if plan.synchronization.spec.is_relaxed:
        yield from apart_faults(plan)
    yield from key_faults(plan)
    yield from _server_faults(plan)
    yield from _compression_faults(plan)
    yield from _fixed_point_faults(plan)
    yield from _model_faults(plan)
    yield from _token_faults(plan)
    yield from _tensor_faults(plan)
    yield from _state_faults(plan)
    yield from _simulated_faults(plan)
    yield from _divided_pipeline_faults(plan)
    if mesh.replicas == 1 and layers_by_neurons(mesh, plan.build_model()):
        problem = "splitting a layer by neurons needs more than one data-parallel rank"
        yield Fault("parallelism.layers", problem, 'remove split = "neurons"')
    layers = plan.build_model().layers
    is_again = any(layer_settings(mesh, layer).recompute == "full" for layer in layers)
    if is_again and mesh.pipeline > 1 and SCHEDULES[mesh.schedule].has_parts:
        problem = (
            "with a split backward pass, PyTorch would recompute a layer for each weight gradient"
        )
        remedy = 'set recompute = "none", or use a schedule that does not split the backward pass'
        yield Fault("parallelism.recompute", problem, remedy)
    is_one = mesh.tensor * mesh.pipeline * mesh.expert == 1
    is_whole = is_one and not mesh.zero and not is_served(plan)
    has_neurons = bool(layers_by_neurons(mesh, plan.build_model()))
    is_whole |= plan.synchronization.has_central_servers  # which run the optimizer
    if plan.training.optimizer == "lbfgs" and (has_neurons or not is_whole):
        problem = "PyTorch's L-BFGS needs the full gradient, but each rank holds only a shard"
        yield Fault("training.optimizer", problem, "choose another optimizer")


def _server_faults(plan: Plan) -> Iterator[Fault]:
    """Synchronous parameter servers whose workers are more than one device."""
    if not is_served(plan):
        return
    mesh, key = plan.parallelism, "synchronization.scheme"
    if mesh.tensor * mesh.context * mesh.pipeline > 1:
        problem = f"a parameter server with tensor, context or pipeline parallelism {_BEYOND}"
        names = ("tensor", "context", "pipeline")
        keys = tuple(f"parallelism.{name}" for name in names)
        yield Fault(key, problem, "set these degrees to 1", involves=keys)
    if plan.synchronization.sum_on == "devices":
        problem = f"sharding the reduction across a node's devices {_BEYOND}"
        yield Fault("synchronization.sum_on", problem, 'use "device" or "host"')


def _compression_faults(plan: Plan) -> Iterator[Fault]:
    keys, mesh = plan.synchronization, plan.parallelism
    if keys.compression is None:
        return
    is_in_buckets = mesh.zero in {1, 2} and not has_owners(plan)
    is_by_factors = keys.compression == "power-sgd"
    others = {
        "synchronous parameter servers": is_served(plan),
        "bucketed gradient sharding": is_in_buckets and mesh.replicas > 1,
        "per-layer sharding": any(
            rule.zero is not None or rule.split == "neurons" for rule in mesh.layers
        ),
        "compression_between_nodes": is_by_factors and keys.compression_between_nodes,
    }
    for name in (name for name, is_there in others.items() if is_there):
        problem = f"{keys.compression} compression with {name} {_BEYOND}"
        yield Fault("synchronization.compression", problem, "remove the key")


def _fixed_point_faults(plan: Plan) -> Iterator[Fault]:
    """Fixed point is emulated for plain data parallelism."""
    training, mesh, keys = plan.training, plan.parallelism, plan.synchronization
    if not training.precision.startswith("fixed"):
        return
    if training.optimizer not in {"sgd", "momentum"}:
        problem = f"the state of {training.optimizer} underflows in fixed point"
        yield Fault("training.optimizer", problem, "allowed: sgd, momentum")
    degrees = ("tensor", "pipeline", "context", "expert")
    others = {
        **{f"parallelism.{name}": getattr(mesh, name) > 1 for name in degrees},
        "parallelism.zero": mesh.zero > 0,
        "parallelism.layers": bool(mesh.layers),
        "synchronization.scheme": not keys.spec.reduces_in_step,
        "synchronization.compression": keys.compression is not None,
        "training.parameter_precision": kept_precision(plan) != training.precision,
    }
    for key in (key for key, is_there in others.items() if is_there):
        yield Fault(key, f"this setting with {training.precision} {_BEYOND}", "remove it")


def _model_faults(plan: Plan) -> Iterator[Fault]:
    """Operators that nothing executes, and formats in which torch trains nothing."""
    model = plan.build_model()
    for operator in (each for layer in model.layers for each in layer.operators):
        if (
            isinstance(operator, Elementwise)
            and operator.function is None
            and not operator.name.endswith(_ADAPTER_KERNELS)
        ):
            problem = f"{operator.name!r} of {model.name} {_BEYOND}"
            other = f"{model.name}-no-aux"
            remedy = f"try {other}" if other in NETWORKS else "try another model"
            yield Fault("model.name", problem, remedy)
            break
    for key in ("precision", "gradient_precision", "parameter_precision"):
        name = getattr(plan.training, key)
        if name is not None and name not in TORCH_FORMATS:
            remedy = f"allowed: {', '.join(TORCH_FORMATS)}"
            yield Fault(f"training.{key}", f"{name} {_BEYOND}", remedy)
    yield from _precision_faults(plan)


def _precision_faults(plan: Plan) -> Iterator[Fault]:
    """Combinations of formats in which PyTorch cannot train."""
    training, kept = plan.training, kept_precision(plan)
    is_adaptive = training.optimizer in {"adam", "adagrad"}
    if kept == "fp16" and is_adaptive and not training.master_weights:
        problem = f"{training.optimizer} with fp16 state underflows and gives NaN"
        yield Fault("training.master_weights", problem, "set it to true, or use bf16")


def _token_faults(plan: Plan) -> Iterator[Fault]:
    """Splits of tokens that are not run."""
    mesh = plan.parallelism
    for layer in plan.build_model().layers:
        read = {name for names in layer.reads.values() for name in names}
        if read & {FIRST_TOKEN, LAST_TOKEN} and (mesh.sequence or mesh.context > 1):
            key = "parallelism.sequence" if mesh.sequence else "parallelism.context"
            problem = f"layer '{layer.name}' reads a single token; sharding its sequence "
            remedy = f"set it to {'false' if mesh.sequence else 1}"
            yield Fault(key, problem + _BEYOND, remedy)
    if mesh.sequence and mesh.context > 1:
        for index, rule in enumerate(mesh.layers):
            if rule.context:
                problem = (
                    f"a per-layer context setting combined with sequence parallelism {_BEYOND}"
                )
                key = f"parallelism.layers[{index}].context"
                yield Fault(key, problem, "set sequence = false, or remove the key")
    if not is_balanced(plan):
        problem = (
            "real runs need balanced routing, but a rank's tokens do not split evenly"
            " across the experts"
        )
        remedy = "use a longer sequence or fewer experts"
        yield Fault("model.sequence_length", problem, remedy)
    if mesh.has_whole_experts:
        problem = f"placing different experts on the tensor-parallel ranks {_BEYOND}"
        yield Fault("parallelism.expert_tensor", problem, "remove the key")


def _tensor_faults(plan: Plan) -> Iterator[Fault]:
    """Faults where tensor ranks divide places, or would copy key-value heads."""
    mesh, tensor = plan.parallelism, plan.parallelism.tensor
    if tensor > 1 and mesh.pipeline > 1 and plan.build_model().smallest_grid:
        problem = f"a pipeline of spatially partitioned layers {_BEYOND}"
        yield Fault("parallelism.pipeline", problem, "set it to 1")
    for layer in plan.build_model().layers:
        for before, operator in pairwise(layer.operators):
            heads = getattr(operator, "function", None)
            if isinstance(heads, LatentHeads) and tensor > 1:
                problem = f"MLA with tensor parallelism ({tensor} ranks) "
                yield Fault("parallelism.tensor", f"{problem}{_BEYOND}", "set it to 1")
                return
            if isinstance(heads, HeadGains) and tensor > 1 and not mesh.sequence:
                problem = f"QK norm on {tensor} tensor-parallel ranks without sequence parallelism "
                remedy = "set it to true, or set tensor = 1"
                yield Fault("parallelism.sequence", problem + _BEYOND, remedy)
                return
            if not isinstance(heads, Heads) or not isinstance(before, Linear):
                continue
            groups = before.columns // ((heads.per_group + 2) * heads.width)
            if groups % tensor:
                problem = f"replicating {groups} KV heads across {tensor} tensor-parallel ranks "
                yield Fault("parallelism.tensor", problem + _BEYOND, f"set it to {groups}")
                return


def _layer_state_faults(plan: Plan) -> Iterator[Fault]:
    """States of single layers that are divided in ways that are not run."""
    mesh, training = plan.parallelism, plan.training
    for index, rule in enumerate(mesh.layers):
        if rule.zero is None or rule.zero == mesh.zero or mesh.replicas == 1:
            continue
        key = f"parallelism.layers[{index}].zero"
        if mesh.zero < 3 or rule.zero or mesh.pipeline * mesh.expert > 1:
            problem = (
                f"a layer at ZeRO stage {rule.zero} in a plan with zero = {mesh.zero} {_BEYOND}"
            )
            remedy = (
                "real runs support only stage-0 layers under zero = 3, without"
                " pipeline or expert parallelism"
            )
            yield Fault(key, problem, remedy)
        elif training.precision not in {"tf32", kept_precision(plan)}:
            problem = f"mixing unsharded {kept_precision(plan)} parameters with sharded ones"
            problem += f" that are all-gathered in {training.precision} {_BEYOND}"
            yield Fault(key, problem, 'set precision = "fp32"')


def _state_faults(plan: Plan) -> Iterator[Fault]:
    """Ways of dividing states that torch has not, or that are not run."""
    mesh = plan.parallelism
    yield from _layer_state_faults(plan)
    is_in_buckets = mesh.zero == 2 or (mesh.zero == 1 and mesh.overlap_gather)
    is_in_buckets = is_in_buckets and mesh.replicas > 1
    if is_in_buckets and mesh.pipeline * mesh.expert > 1:
        problem = f"bucketed gradient sharding with pipeline or expert parallelism {_BEYOND}"
        remedy = "set zero = 1"
        yield Fault("parallelism.zero", problem, remedy)
    if is_in_buckets and mesh.shard == 1:
        problem = "the shard group has one rank, so there is nothing to shard"
        yield Fault("parallelism.shard", problem, "set zero = 0")


def _divided_pipeline_faults(plan: Plan) -> Iterator[Fault]:
    """Faults where torch cannot divide parameters in a pipeline."""
    mesh = plan.parallelism
    if mesh.zero < 3 or mesh.pipeline == 1 or mesh.replicas == 1:
        return
    if mesh.reduce_each:
        problem = "PyTorch pipelines reduce-scatter FSDP gradients only once per step"
        yield Fault("parallelism.reduce_each", problem, "remove the key")
    is_dropped = mesh.reshard or any(rule.reshard for rule in mesh.layers)
    if is_dropped and SCHEDULES[mesh.schedule].has_parts:
        problem = (
            "PyTorch cannot compute deferred weight gradients after the parameters are resharded"
        )
        yield Fault("parallelism.reshard", problem, "set it to false")
    is_tied = any(layer.tied_to is not None for layer in plan.build_model().layers)
    if is_tied and set(mesh.placement[0]) & set(mesh.placement[-1]):
        problem = "two stages on one rank share tied embeddings, which FSDP would shard twice"
        yield Fault("parallelism.zero", problem, "set zero = 0 or 1")


def _simulated_faults(plan: Plan) -> Iterator[Fault]:
    """What of states and parameters is simulated alone."""
    mesh, scheme = plan.parallelism, plan.synchronization.scheme
    if plan.model.adapter_rank and scheme != "all-reduce":
        problem = f"LoRA with the {scheme} scheme {_BEYOND}"
        yield Fault("model.adapter_rank", problem, "use all-reduce")
    if mesh.expert > 1 and mesh.zero and mesh.shard < mesh.replicas:
        problem = f"HSDP with expert parallelism {_BEYOND}"
        yield Fault("parallelism.shard", problem, "remove the key")
