"""What a real run does with every plan key, so that the run is the plan.

Each key is one of:

* `Executed`: the run does what it says. `refusals.py` rejects unsupported combinations.
* `Refused`: any value but the default is an error.
* `Removed`: it selects an optimization that this backend lacks. `as_run` replaces it in
  both the run and the prediction, and `run` and `validate` list the change.
* `Descriptive`: it describes the hardware or the report, and asks nothing of the job.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

from rehearsal.simulator.errors import Fault
from rehearsal.simulator.lowering.formats import element_bytes
from rehearsal.simulator.lowering.replicas.states import kept_precision
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.tables.value_types import BY_OPERATORS
from rehearsal.simulator.planning.text.dumping import toml_value

UNSUPPORTED = "is not supported in real runs yet (only in simulation)"


@dataclass(frozen=True, slots=True)
class Executed:
    """A key that the run follows; if `values` are listed, others are refused."""

    values: tuple[Any, ...] = ()


@dataclass(frozen=True, slots=True)
class Refused:
    """A key that must keep its default; `feature` is named in the message."""

    feature: str


@dataclass(frozen=True, slots=True)
class Removed:
    """A key that is replaced on both sides.

    Fields:
        value: what runs instead; None removes the key. A function computes it from
            the plan and the key's value, and returns that value to keep it.
        reason: shown to the user.
    """

    value: Callable[[Plan, Any], Any] | str | float | None
    reason: str


@dataclass(frozen=True, slots=True)
class Descriptive:
    """A key that only the prediction or the report reads."""


Treatment = Executed | Refused | Removed | Descriptive


def _eager(plan: Plan, kernels: str | None) -> str | None:
    """Eager kernels; a model without a choice, or with cuDNN's LSTM, has no key."""
    model = plan.build_model()
    if model.shape is not None:
        return "eager"
    return "eager" if kernels and model.family == "convolutional" else None


def _if_set(value: Any) -> Callable[[Plan, Any], Any]:
    """A replacement for a key whose absence already means that value."""
    return lambda _, given: None if given is None else value


def _loss_chunks(plan: Plan, given: int | None) -> int | None:
    """Kept where one rank has a plain head, and no loss scale comes too late."""
    model, mesh = plan.build_model(), plan.parallelism
    has_adapter = any(" adapter " in op.name for op in model.layers[-1].operators)
    is_plain = model.attention == "causal" and not has_adapter
    is_local = mesh.tensor * mesh.num_stages == 1
    is_synchronous = plan.synchronization.scheme == "all-reduce"
    is_kept = is_plain and is_local and is_synchronous
    return given if not given or (is_kept and plan.training.precision != "fp16") else 1


def _no_padding_mask(plan: Plan, given: bool | None) -> bool | None:
    shape = plan.build_model().shape
    is_masked = shape and shape.traits.has_padding_mask and not shape.traits.is_causal
    return False if is_masked else given


def _whole_layers(_: Plan, recompute: str | None) -> str | None:
    return "full" if recompute in BY_OPERATORS else recompute


def _overlapped_passes(plan: Plan, given: bool | None) -> bool | None:
    """Off where passes communicate; otherwise there is nothing to overlap."""
    mesh = plan.parallelism
    has_messages = mesh.tensor * mesh.expert * mesh.context > 1
    return False if mesh.passes_overlap and has_messages else given


def _overlapped_gather(plan: Plan, given: bool) -> bool:
    return given and plan.parallelism.pipeline * plan.parallelism.expert == 1


def _gradient_buffers(plan: Plan, given: str | None) -> str | None:
    """The dtype of the buckets, which a plan without a library already assumes."""
    mesh, training = plan.parallelism, plan.training
    is_gathered = _overlapped_gather(plan, mesh.overlap_gather)
    is_whole = mesh.zero == 0 or (mesh.zero == 1 and not is_gathered)
    has_buckets = mesh.replicas > 1 and is_whole and plan.synchronization.overlap
    if not has_buckets or (given is None and training.library is None):
        return None
    return max(training.gradient_precision, kept_precision(plan), key=element_bytes)


def _all(table: str, names: str, treatment: Treatment) -> dict[str, Treatment]:
    return {f"{table}.{name}": treatment for name in names.split()}


_NO_TP_OVERLAP = "TP collectives do not overlap with GEMMs"
_CONTEXT_METHODS = Executed(("ring", "all-gather"))

KEYS: Mapping[str, Treatment] = {
    "title": Descriptive(),
    "description": Descriptive(),
    "cluster": Descriptive(),  # a table stands for all of its keys
    "device_step": Descriptive(),
    "run": Descriptive(),
    "expect": Descriptive(),
    "stage_times": Refused("a plan with fixed stage times"),
    **_all("batch", "global micro", Executed()),
    **_all(
        "batch",
        "mean_length length_deviation padding",
        Removed(None, "all samples have the full length"),
    ),
    **_all(
        "model",
        """name family file layers hidden heads kv_heads head_width feed_forward
        sequence_length vocabulary attention dropout experts top_k expert_feed_forward
        shared_experts dense_layers query_rank kv_rank plain_width rotary_width
        value_width tied_embeddings widths image thinning""",
        Executed(),
    ),
    "model.mtp_layers": Executed((0,)),
    "model.decoder_length": Refused("an encoder-decoder model"),
    "model.capacity_factor": Executed((1,)),
    **_all("model", "adapter_rank adapter_matrices", Executed()),
    "model.quantization": Executed(("none",)),
    "model.double_quantization": Refused("weight quantization"),
    "model.kernels": Removed(_eager, "the model runs on PyTorch's eager kernels"),
    "model.fused_loss": Removed(_if_set(value=False), "the loss is not fused"),
    "model.loss_chunks": Removed(_loss_chunks, "the loss is chunked only without TP, PP and fp16"),
    "model.loss_metrics": Removed(_if_set(0), "no metrics are computed"),
    "model.padding_mask": Removed(_no_padding_mask, "samples have no padding"),
    "training.framework": Removed("torch", "the run uses native PyTorch"),
    "parallelism.fsdp_version": Removed(2, "the run uses FSDP2"),
    "parallelism.root_embeddings": Removed(None, "each layer is an FSDP unit"),
    **_all(
        "parallelism",
        """tensor pipeline context data expert expert_tensor zero shard reshard
        reduce_each sequence context_balanced virtual_stages memory_limit stages balance
        recompute_stops""",
        Executed(),
    ),
    **_all(
        "parallelism.layers",
        """match blocks stage_blocks split scheme updates tensor zero reshard context
        expert""",
        Executed(),
    ),
    "parallelism.layers.context_method": _CONTEXT_METHODS,
    "parallelism.layers.recompute": Executed(("none", "selective", "full")),
    "parallelism.context_method": _CONTEXT_METHODS,
    "parallelism.schedule": Executed(),
    "parallelism.order": Refused("a non-default rank order"),
    "parallelism.expert_neighbours": Refused("hierarchical MoE dispatch"),
    "parallelism.expert_nodes": Refused("node-limited routing"),
    "parallelism.recompute": Removed(_whole_layers, "whole layers are checkpointed"),
    "parallelism.recompute_modules": Refused("checkpointing of single modules"),
    "parallelism.recompute_early": Removed(False, "backward passes recompute"),
    "parallelism.recompute_all": Removed(True, "every micro-batch is checkpointed"),
    "parallelism.recompute_divided": Removed(False, "checkpoints are not sharded"),
    "parallelism.prefetch": Removed(1, "FSDP prefetches one layer"),
    "parallelism.gather": Removed("layer", "FSDP gathers whole layers"),
    "parallelism.sum_whole": Removed(False, "PyTorch's ZeRO decides the reduction"),
    "parallelism.overlap_gather": Removed(
        _overlapped_gather, "with PP or EP, parameters are gathered after the step"
    ),
    "parallelism.overlap_tensor": Removed(False, _NO_TP_OVERLAP),
    "parallelism.async_tensor": Removed(False, _NO_TP_OVERLAP),
    "parallelism.expert_imbalance": Removed(1.0, "routing is balanced"),
    "parallelism.overlap_sends": Removed(_if_set(value=True), "pipeline sends are asynchronous"),
    "parallelism.scatter_sends": Removed(
        _if_set(value=False), "each TP rank sends the full activation"
    ),
    "parallelism.overlap_passes": Removed(_overlapped_passes, "passes run one after the other"),
    **_all(
        "training",
        """library precision fraction gradient_precision parameter_precision
        master_weights autocast history foreach set_to_none post_validation""",
        Executed(),
    ),
    "training.optimizer": Executed(("adam", "adagrad", "lbfgs", "momentum", "sgd")),
    "training.quantized": Refused("FP8 or FP4 training"),
    "training.loss_parallel": Removed(_if_set(value=True), "logits stay sharded"),
    "training.scale_group": Refused("FP8 scaling"),
    "training.dispatch_precision": Removed("compute", "tokens are not quantized"),
    "training.attention_kernel": Removed(None, "PyTorch selects the kernel"),
    "training.moe_dispatcher": Removed(None, "tokens go through all_to_all_single"),
    "training.offload": Removed(False, "the optimizer runs on the device"),
    "training.offload_parameters": Removed(False, "parameters stay on the device"),
    "training.offload_activations": Removed(False, "activations stay on the device"),
    "training.loss_copies": Removed(1, "eager kernels already count their copies"),
    "training.convolution": Removed("auto", "PyTorch selects the algorithm"),
    "training.channels_last": Removed(
        lambda plan, given: False if plan.build_model().family == "convolutional" else given,
        "activations are NCHW",
    ),
    "training.fused_accumulation": Removed(False, "autograd accumulates gradients"),
    "training.gradient_copies": Removed(False, "the optimizer has no flat buffers"),
    "training.gradient_buffers": Removed(
        _gradient_buffers, "only all-reduce buckets copy gradients"
    ),
    "training.cuda_graph": Removed(False, "steps are not captured"),
    "training.launch_blocking": Removed(False, "launches are asynchronous"),
    **_all(
        "synchronization",
        """scheme workers servers dedicated_servers sum_on whole_variables pull softsync
        n_push copies threads n_fetch portions backup_portions bound backups period
        groups global_period synchronous_share centre prefetch payload fragments
        by_layer overlap_steps quorum grace dynamic_steps exchange neighbors writes
        compression compression_rank compression_share compression_between_nodes
        algorithm overlap bucket ring_order""",
        Executed(),
    ),
    "synchronization.support": Removed(1.0, "updates are dense"),
    **_all("synchronization", "server_device bandwidth latency", Descriptive()),
}
"""Treatments by dotted key. `as_run` applies them in this order."""


class Change(NamedTuple):
    """A key that the run and its prediction do not take from the plan."""

    key: str
    planned: Any
    used: Any
    reason: str

    def __str__(self) -> str:
        """One line for a report."""
        planned, used = (
            "default" if value is None else toml_value(value) for value in (self.planned, self.used)
        )
        reason = f" ({self.reason})" if self.reason else ""
        return f"{self.key}: {planned} → {used}{reason}"


def as_run(plan: Plan) -> Plan:
    """The plan that runs: its `Removed` keys are replaced by what the backend does."""
    changes: dict[str, Any] = {}
    if plan.training.framework != "torch":
        # Its default depends on the framework, but the run can follow the plan.
        changes["training.gradient_precision"] = plan.training.gradient_precision
    for key, treatment in KEYS.items():
        if isinstance(treatment, Removed):
            given, value = _value(plan, key), treatment.value
            used = value(plan, given) if callable(value) else value
            if used != given:
                changes[key] = used
    return plan.replace(changes)


def removed_keys(plan: Plan) -> tuple[Change, ...]:
    """The differences between a plan and `as_run(plan)`."""
    changed = as_run(plan)
    return tuple(
        Change(key, _value(plan, key), _value(changed, key), treatment.reason)
        for key, treatment in KEYS.items()
        if isinstance(treatment, Removed) and _value(plan, key) != _value(changed, key)
    )


def change_lines(
    changes: Sequence[Change], where: str = "both the run and the prediction"
) -> list[str]:
    """Report lines on removed keys; none if the plan ran as written."""
    head = [f"changed in {where}:"] if changes else []
    return [*head, *(f"  {change}" for change in changes)]


def key_faults(plan: Plan) -> Iterator[Fault]:
    """Errors for `Refused` keys and for values that are not executed."""
    for key, treatment in KEYS.items():
        if isinstance(treatment, Removed | Descriptive):
            continue
        if isinstance(treatment, Executed) and not treatment.values:
            continue
        for place, table, name in _places(plan, key):
            value = getattr(table, name)
            if value is None or value == type(table).model_fields[name].default:
                continue
            if isinstance(treatment, Refused):
                problem = f"{treatment.feature} {UNSUPPORTED}"
                yield Fault(place, problem, "remove it")
            elif value not in treatment.values:
                allowed = ", ".join(map(str, treatment.values))
                problem = f"{name} = {toml_value(value)} {UNSUPPORTED}"
                yield Fault(place, problem, f"allowed: {allowed}")


def _places(plan: Plan, key: str) -> Iterator[tuple[str, Any, str]]:
    """A key's full name, table and attribute; once per entry in an array of tables."""
    *path, name = key.split(".")
    table: Any = plan
    for part in path:
        table = getattr(table, part)
    if isinstance(table, tuple | list):
        for index, entry in enumerate(table):
            yield f"{'.'.join(path)}[{index}].{name}", entry, name
    else:
        yield key, table, name


def _value(plan: Plan, key: str) -> Any:
    ((_, table, name),) = _places(plan, key)
    return getattr(table, name)
