"""What the torch engine does not run, said as faults of the plan."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import pairwise

from rehearsal.calibration.torch_engine.apart.plans import apart_faults
from rehearsal.calibration.torch_engine.routes import is_balanced
from rehearsal.calibration.torch_engine.task import TORCH_FORMATS
from rehearsal.models.functions import HeadGains, Heads, LatentHeads
from rehearsal.models.networks import NETWORKS
from rehearsal.models.operators import Elementwise, Linear, Split
from rehearsal.models.wiring import FIRST_TOKEN, LAST_TOKEN
from rehearsal.simulator.errors import Fault, PlanError
from rehearsal.simulator.lowering.replicas.parameter_servers import is_served
from rehearsal.simulator.lowering.replicas.states import kept_precision
from rehearsal.simulator.planning.layer_settings import (
    layer_settings,
    layers_by_neurons,
)
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.tables.index import ParallelismSection
from rehearsal.simulator.planning.tables.value_types import BY_OPERATORS
from rehearsal.simulator.primitives.schedules.table import SCHEDULES

_BEYOND = "is simulated, but not run yet"


def refuse(plan: Plan, *, is_timed: bool = False) -> None:
    """Refuse what would not be what the plan says.

    Args:
        plan: to run.
        is_timed: whether its steps take the times that they are given.

    Raises:
        PlanError: with every fault.
    """
    faults = list(_faults(plan))
    if plan.cluster.is_uneven and not is_timed:
        problem = f"slower nodes: that {_BEYOND}"
        remedy = "leave out stragglers, jitter and pauses"
        faults.append(Fault("cluster", problem, remedy))
    if plan.synchronization.by_layer and is_timed:
        problem = f"means by layer while kernels are waited for: that {_BEYOND}"
        remedy = "leave it out, or write --compute real"
        faults.append(Fault("synchronization.by_layer", problem, remedy))
    if faults:
        raise PlanError(faults)


def _faults(plan: Plan) -> Iterator[Fault]:
    mesh = plan.parallelism
    if plan.synchronization.spec.is_relaxed:
        yield from apart_faults(plan)
    yield from _server_faults(plan)
    if plan.synchronization.compression is not None:
        problem = f"{plan.synchronization.compression}: compression {_BEYOND}"
        yield Fault("synchronization.compression", problem, "leave it out")
    yield from _model_faults(plan)
    yield from _token_faults(plan)
    yield from _tensor_faults(plan)
    yield from _state_faults(plan)
    yield from _simulated_faults(plan)
    yield from _recompute_faults(mesh)
    yield from _divided_pipeline_faults(plan)
    if mesh.order != "tensor-data-pipeline":
        yield Fault("parallelism.order", f"another {_BEYOND}", "leave it out")
    if mesh.passes_overlap and mesh.tensor * mesh.expert * mesh.context > 1:
        problem = "a rank runs its passes one after the other, messages in the way"
        remedy = "write false, and it is predicted so too"
        yield Fault("parallelism.overlap_passes", problem, remedy)
    if mesh.replicas == 1 and layers_by_neurons(mesh, plan.build_model()):
        problem = "one replica has all neurons, and nothing to run by portions"
        yield Fault("parallelism.layers", problem, 'leave split = "neurons" out')
    layers = plan.build_model().layers
    is_again = any(layer_settings(mesh, layer).recompute == "full" for layer in layers)
    if is_again and mesh.pipeline > 1 and SCHEDULES[mesh.schedule].has_parts:
        problem = "torch computes a layer again for each weight of a second part"
        remedy = "write recompute = none, or a schedule of whole backward passes"
        yield Fault("parallelism.recompute", problem, remedy)
    is_one = mesh.tensor * mesh.pipeline * mesh.expert == 1
    is_whole = is_one and not mesh.zero and not is_served(plan)
    has_neurons = bool(layers_by_neurons(mesh, plan.build_model()))
    if plan.training.optimizer == "lbfgs" and (has_neurons or not is_whole):
        problem = (
            "torch's L-BFGS multiplies whole gradients, of which a rank has a part"
        )
        yield Fault("training.optimizer", problem, "choose another")
    if plan.stage_times is not None:
        yield Fault("stage_times", "times of passes are stated, not run", "remove them")


def _server_faults(plan: Plan) -> Iterator[Fault]:
    """Parameter servers on a graph, or whose workers are more than one device."""
    if not is_served(plan):
        return
    mesh, key = plan.parallelism, "synchronization.scheme"
    if mesh.tensor * mesh.context * mesh.pipeline > 1:
        problem = f"parameter servers of replicas of several devices: that {_BEYOND}"
        names = ("tensor", "context", "pipeline")
        keys = tuple(f"parallelism.{name}" for name in names)
        yield Fault(key, problem, "write 1 for each of these", involves=keys)
    if plan.cluster.has_graph:
        problem = f"parameter servers on a graph of links: that {_BEYOND}"
        keys = ("cluster.network.topology", "cluster.node")
        yield Fault(key, problem, "leave the graph out", involves=keys)
    if plan.synchronization.dedicated_servers:
        problem = f"parameter servers on hosts of their own: that {_BEYOND}"
        yield Fault("synchronization.dedicated_servers", problem, "write false")
    if plan.synchronization.sum_on == "devices":
        problem = f"variables in equal parts on a node's devices: that {_BEYOND}"
        yield Fault("synchronization.sum_on", problem, 'write "device" or "host"')


def _model_faults(plan: Plan) -> Iterator[Fault]:
    """Operators that nothing executes, and formats in which torch trains nothing."""
    model = plan.build_model()
    for operator in (each for layer in model.layers for each in layer.operators):
        if isinstance(operator, Elementwise) and operator.function is None:
            problem = f"{operator.name!r} of {model.name} {_BEYOND}"
            other = f"{model.name}-no-aux"
            remedy = f"try {other}" if other in NETWORKS else "try another network"
            yield Fault("model.name", problem, remedy)
            break
    for key in ("precision", "gradient_precision", "parameter_precision"):
        name = getattr(plan.training, key)
        if name is not None and name not in TORCH_FORMATS:
            remedy = f"allowed: {', '.join(TORCH_FORMATS)}"
            yield Fault(f"training.{key}", f"{name} {_BEYOND}", remedy)


def _sum_faults(mesh: ParallelismSection) -> Iterator[Fault]:
    """Ways of summing gradients that are not run."""
    if mesh.sum_whole:
        problem = f"whole gradients that are summed to keep parts: that {_BEYOND}"
        yield Fault("parallelism.sum_whole", problem, "leave it out")


def _recompute_faults(mesh: ParallelismSection) -> Iterator[Fault]:
    """Ways of computing activations again that are not run."""
    if mesh.recompute in BY_OPERATORS:
        problem = f"{mesh.recompute}: recomputation by operators {_BEYOND}"
        yield Fault("parallelism.recompute", problem, "allowed: none, selective, full")
    if mesh.recompute_divided:
        problem = f"parts of kept inputs on tensor ranks: that {_BEYOND}"
        yield Fault("parallelism.recompute_divided", problem, "leave it out")


def _token_faults(plan: Plan) -> Iterator[Fault]:
    """Splits of tokens that are not run."""
    mesh = plan.parallelism
    for layer in plan.build_model().layers:
        read = {name for names in layer.reads.values() for name in names}
        if read & {FIRST_TOKEN, LAST_TOKEN} and (mesh.sequence or mesh.context > 1):
            key = "parallelism.sequence" if mesh.sequence else "parallelism.context"
            problem = f"the {layer.name} reads one token, which one rank has: that "
            remedy = f"write {'false' if mesh.sequence else 1}"
            yield Fault(key, problem + _BEYOND, remedy)
    if mesh.sequence and mesh.context > 1:
        for index, rule in enumerate(mesh.layers):
            if rule.context:
                problem = f"whole samples beside sequence parallelism: that {_BEYOND}"
                key = f"parallelism.layers[{index}].context"
                yield Fault(key, problem, "write sequence = false, or leave it out")
    if not is_balanced(plan):
        problem = "a rank's tokens have more rows for some experts than for others"
        remedy = "write a longer sequence, or fewer experts"
        yield Fault("model.sequence_length", problem, remedy)
    if mesh.expert_neighbours > 1:
        problem = f"tokens that nodes pass on: that {_BEYOND}"
        yield Fault("parallelism.expert_neighbours", problem, "write 1")
    if mesh.has_whole_experts:
        problem = f"tensor ranks that have experts of their own: that {_BEYOND}"
        yield Fault("parallelism.expert_tensor", problem, "leave it out")
    if mesh.expert_imbalance > 1:
        problem = "routes that are run are balanced"
        yield Fault("parallelism.expert_imbalance", problem, "write 1")


def _tensor_faults(plan: Plan) -> Iterator[Fault]:
    """Faults where tensor ranks divide places, or would copy key-value heads."""
    mesh, tensor = plan.parallelism, plan.parallelism.tensor
    for layer in plan.build_model().layers:
        if tensor > 1 and any(each.split is Split.PLACES for each in layer.operators):
            problem = f"{tensor} ranks would divide places of {layer.name}; that "
            yield Fault("parallelism.tensor", problem + _BEYOND, "write 1")
            return
        for before, operator in pairwise(layer.operators):
            heads = getattr(operator, "function", None)
            if isinstance(heads, LatentHeads) and tensor > 1:
                problem = f"{tensor} ranks would sum gradients of what heads share; "
                yield Fault("parallelism.tensor", f"{problem}that {_BEYOND}", "write 1")
                return
            if isinstance(heads, HeadGains) and tensor > 1 and not mesh.sequence:
                problem = f"gains of heads that {tensor} ranks divide: their sum "
                remedy = "write true, or tensor = 1"
                yield Fault("parallelism.sequence", problem + _BEYOND, remedy)
                return
            if not isinstance(heads, Heads) or not isinstance(before, Linear):
                continue
            groups = before.columns // ((heads.per_group + 2) * heads.width)
            if groups % tensor:
                problem = f"{tensor} ranks would copy {groups} key-value heads; that "
                yield Fault("parallelism.tensor", problem + _BEYOND, f"write {groups}")
                return


def _layer_state_faults(plan: Plan) -> Iterator[Fault]:
    """States of single layers that are divided in ways that are not run."""
    mesh, training = plan.parallelism, plan.training
    for index, rule in enumerate(mesh.layers):
        if rule.zero is None or rule.zero == mesh.zero or mesh.replicas == 1:
            continue
        key = f"parallelism.layers[{index}].zero"
        if mesh.zero < 3 or rule.zero or mesh.pipeline * mesh.expert > 1:
            problem = f"{rule.zero} beside zero = {mesh.zero}: that {_BEYOND}"
            remedy = "run are zero = 0 beside 3, without a pipeline or divided experts"
            yield Fault(key, problem, remedy)
        elif training.precision not in {"tf32", kept_precision(plan)}:
            problem = f"0, with parameters in {kept_precision(plan)} beside others"
            problem += f" that are gathered in {training.precision}: that {_BEYOND}"
            yield Fault(key, problem, 'write precision = "fp32"')


def _state_faults(plan: Plan) -> Iterator[Fault]:
    """Ways of dividing states that torch has not, or that are not run."""
    mesh = plan.parallelism
    if mesh.gather != "layer":
        problem = f"{mesh.gather}: gathering weights by themselves {_BEYOND}"
        yield Fault("parallelism.gather", problem, "leave it out")
    yield from _layer_state_faults(plan)
    yield from _sum_faults(mesh)
    is_in_buckets = mesh.zero == 2 or (mesh.zero == 1 and mesh.overlap_gather)
    is_in_buckets = is_in_buckets and mesh.replicas > 1
    if is_in_buckets and mesh.pipeline * mesh.expert > 1:
        problem = f"dividing buckets of stages or experts {_BEYOND}"
        remedy = "write zero = 1 and overlap_gather = false"
        yield Fault("parallelism.zero", problem, remedy)
    if is_in_buckets and mesh.shard == 1:
        problem = "one rank has all states, and nothing to divide"
        yield Fault("parallelism.shard", problem, "write zero = 0")


def _divided_pipeline_faults(plan: Plan) -> Iterator[Fault]:
    """Faults where torch cannot divide parameters in a pipeline."""
    mesh = plan.parallelism
    if mesh.zero < 3 or mesh.pipeline == 1 or mesh.replicas == 1:
        return
    if mesh.reduce_each:
        problem = "torch's pipelines sum divided gradients once a step"
        yield Fault("parallelism.reduce_each", problem, "leave it out")
    is_dropped = mesh.reshard or any(rule.reshard for rule in mesh.layers)
    if is_dropped and SCHEDULES[mesh.schedule].has_parts:
        problem = "torch finds no weights in the second part of a backward pass"
        yield Fault("parallelism.reshard", problem, "write false")
    is_tied = any(layer.tied_to is not None for layer in plan.build_model().layers)
    if is_tied and set(mesh.placement[0]) & set(mesh.placement[-1]):
        problem = "two stages of a rank share a table, which torch would divide twice"
        yield Fault("parallelism.zero", problem, "write zero = 0 or 1")


def _simulated_faults(plan: Plan) -> Iterator[Fault]:
    """What of states and parameters is simulated alone."""
    mesh = plan.parallelism
    if mesh.expert > 1 and mesh.zero and mesh.shard < mesh.replicas:
        problem = f"hybrid groups of experts: that {_BEYOND}"
        yield Fault("parallelism.shard", problem, "leave it out")
    if plan.model.adapter_rank:
        problem = f"adapters: that {_BEYOND}"
        yield Fault("model.adapter_rank", problem, "leave it out")
    if plan.training.optimizer in {"adam-8bit", "adafactor", "muon"}:
        problem = f"{plan.training.optimizer}: that {_BEYOND}"
        yield Fault("training.optimizer", problem, "choose another")
