"""The state of one export to a training library: the plan, its errors and user notes."""

from __future__ import annotations

import tomllib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from itertools import groupby
from textwrap import wrap
from typing import Any

from rehearsal.models.model import Model
from rehearsal.parsing.printable_text import replace_unprintable
from rehearsal.simulator.errors import PlanError, PlanIssue
from rehearsal.simulator.interop.conventions import ASSUMED_KEYS_HEADER, UNSET_VALUE
from rehearsal.simulator.interop.exporting.nccl_algorithm import NcclAlgorithm
from rehearsal.simulator.planning.hardware.node_devices import (
    count_nodes_by_device,
    list_node_kinds,
)
from rehearsal.simulator.planning.libraries.memory_options import ALLOCATOR_VARIABLES, EXPANDABLE
from rehearsal.simulator.planning.libraries.record import Library
from rehearsal.simulator.planning.libraries.registry import LIBRARIES
from rehearsal.simulator.planning.model_setup.kernel_packages import (
    KernelPackage,
    list_kernel_packages,
)
from rehearsal.simulator.planning.network.sites import locate_sites
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.planning.text.short_toml import to_short_toml
from rehearsal.simulator.planning.text.toml_writer import toml_value
from rehearsal.simulator.prediction.launch_failures import list_kernel_failures
from rehearsal.simulator.prediction.training_run.run_cost import count_run_steps
from rehearsal.simulator.profiles.device_file import load_device
from rehearsal.simulator.profiles.kernel_rates.attention import attention_kernels
from rehearsal.topologies.hardware import Device

_DEFAULT_TRAIN_STEPS = 100
_COMMENT_WIDTH = 86
DESCRIPTIVE_KEYS = (
    *("model.attention", "model.kernels", "model.loss_metrics", "model.dropout"),
    *("model.capacity_factor", "model.padding_mask", "batch.mean_length", "batch.padding"),
    *("batch.attends_across_samples", "model.lora_dropout", "model.fused_lora", "batch.evaluation"),
    *("parallelism.expert_imbalance", "parallelism.root_embeddings", "training.framework"),
    *("training.loss_copies", "training.loss_parallel", "training.foreach"),
    *("training.convolution", "training.channels_last", "training.set_to_none"),
    *("training.gradient_precision", "training.gradient_copies", "training.gradient_buffers"),
    *("synchronization.algorithm", "synchronization.ring_order", "parallelism.all_reduce_each"),
)
"""Keys that may describe the data, the user's code or NCCL, and so need not be launch options.

A format that lacks one lists it in its header, instead of refusing the plan.
"""


@dataclass(frozen=True, slots=True)
class ExportJob:
    """The plan being exported to a training library, with collected errors and notes.

    Fields:
        plan: The resolved plan, switched to the target library.
        target: The name of the export format.
        layers_per_stage: Transformer layers in each virtual pipeline stage.
        has_slurm: Whether a script gets a Slurm header.
        runs_kernels: False on the mock GPU, which needs no kernel package and compiles no kernel.
        issues: Settings that the format cannot express.
        notes: Comments for the exported file.
        assumed_values: The plan keys that no option states, which the comments list for import.
    """

    plan: ResolvedPlan
    target: str
    layers_per_stage: tuple[int, ...]
    has_slurm: bool = False
    runs_kernels: bool = True
    nccl_algorithm: NcclAlgorithm = field(default_factory=NcclAlgorithm)
    issues: list[PlanIssue] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)
    assumed_values: dict[str, Any] = field(default_factory=dict)

    @property
    def library(self) -> Library:
        """The record of the library that the export launches."""
        assert self.plan.training.library is not None
        return LIBRARIES[self.plan.training.library]

    @property
    def allocator_variables(self) -> dict[str, str]:
        """The environment that configures the caching allocator as the plan does."""
        is_expandable = self.plan.training.expandable_segments
        return {ALLOCATOR_VARIABLES[0]: EXPANDABLE} if is_expandable else {}

    def add_environment(self, command: str) -> str:
        """Return a launch command that begins with the variables of the allocator and sockets."""
        variables = {**self.allocator_variables, **self.socket_variables}
        return " ".join([*map("=".join, variables.items()), command])

    @property
    def socket_variables(self) -> dict[str, str]:
        """The variables that keep Gloo and NCCL on loopback if the job has only one node."""
        names = ("GLOO_SOCKET_IFNAME", "NCCL_SOCKET_IFNAME") if self.num_nodes == 1 else ()
        return dict.fromkeys(names, "lo")

    @property
    def uses_deepspeed(self) -> bool:
        """Whether DeepSpeed's engine runs the job, also under a Transformers script."""
        return "deepspeed" in self.library.export_formats

    @property
    def model(self) -> Model:
        """The model, with its layers and operators, that the exported plan trains."""
        return self.plan.built_model

    @property
    def kernel_packages(self) -> tuple[KernelPackage, ...]:
        """The optional packages without which the job is not the predicted one."""
        return list_kernel_packages(self.plan.source, self.model) if self.runs_kernels else ()

    @property
    def gpus_per_node(self) -> int:
        """Number of processes on each node."""
        return self.plan.cluster.gpus_per_node

    @property
    def num_nodes(self) -> int:
        """Number of nodes that the job uses."""
        return self.plan.cluster.nodes

    @property
    def devices(self) -> list[Device]:
        """The GPU types of the job's nodes, on all of which its options must work."""
        return [device for device, _ in count_nodes_by_device(self.plan.cluster)]

    @property
    def uneven_microbatches(self) -> tuple[int, ...]:
        """The micro-batches of each DP replica; empty if all have equally many."""
        return list_uneven_microbatches(self.plan)

    @property
    def train_steps(self) -> int:
        """Optimizer steps that the plan's `[run]` section sets, or 100 if it has none."""
        return count_run_steps(self.plan) if self.plan.run else _DEFAULT_TRAIN_STEPS

    @property
    def bucket_elements(self) -> int:
        """Number of gradient elements in one all-reduce bucket."""
        dtype_bytes = 4 if self.plan.training.gradient_precision == "fp32" else 2
        return max(1, round(self.plan.synchronization.bucket / dtype_bytes))

    def add_note(self, *lines: str) -> None:
        """Add comment lines for the user to the exported file."""
        self.notes.extend(lines)

    def get_value(self, key: str) -> Any:
        """Return the value of a dotted key, such as `batch.micro`, in the exported plan."""
        return get_plan_value(self.plan, key)

    def reject(self, key: str, hint: str = "remove the key") -> None:
        """Record an error: the export format cannot express the value of this plan key."""
        problem = f"cannot export {toml_value(self.get_value(key))} to {self.target}"
        self.issues.append(PlanIssue(key, problem, hint))

    def reject_model(self, reason: str) -> None:
        """Record an error: the export format cannot express the plan's model."""
        key = next(name for name in ("file", "name", "family") if getattr(self.plan.model, name))
        problem = f"cannot export {self.model.name} to {self.target}: {reason}"
        hint = "export to deepspeed or accelerate, which take any model"
        self.issues.append(PlanIssue(f"model.{key}", problem, hint))

    def require(self, key: str, *allowed: object) -> None:
        """Record an export error unless a plan key has one of the allowed values."""
        if self.get_value(key) not in allowed:
            self.reject(key, f"use {' or '.join(map(toml_value, allowed))}")

    def require_attention_kernel(self, kernel: str) -> None:
        """Record an export error if the model or one of several GPU types rules out a kernel."""
        for issue in list_kernel_failures(self.plan):
            self.reject("training.attention_kernel", f"{issue.problem}; {issue.hint}")
        devices = self.devices
        if len(devices) == 1:
            return
        for device in sorted(devices, key=lambda device: device.name):
            available = attention_kernels(device)
            # The packages of the other kernels have a build for every GPU that has any.
            if not available or (kernel == "flash-3" and kernel not in available):
                hint = f"{device.name} lacks this kernel, and all ranks get the same options; use"
                hint += ' "flash-2"' if available else ' model.attention = "materialized"'
                self.reject("training.attention_kernel", hint)
                return

    def library_value(self, key: str, names: Mapping[Any, tuple[str, ...]]) -> str:
        """Return the target library's name for a plan key's value, or record an export error."""
        self.require(key, *names)
        return names.get(self.get_value(key), ("",))[0]

    def comments(self) -> list[str]:
        """Return the exported file's header comments: title, model, cluster and notes."""
        plan = self.plan
        nodes = " and ".join(
            f"{num_nodes} x {self.gpus_per_node} {device.name}"
            for device, num_nodes in count_nodes_by_device(plan.cluster)
        )
        title = plan.source.title
        lines = [f"Title: {title}"] if title else []
        lines.append(
            f"Exported by Rehearsal: {self.model.name} on {nodes}, with the settings of"
            f' library = "{plan.training.library}".'
        )
        if packages := self.kernel_packages:
            names = " and ".join(package.name for package in packages)
            lines.append(f"Needs {names}, whose kernels the prediction assumes:")
            lines += [f"  {package.remedy}" for package in packages]
        if len(self.layers_per_stage) > 1:
            counts = ", ".join(map(str, self.layers_per_stage))
            lines += wrap(f"Layers per stage: {counts}.", _COMMENT_WIDTH)
        placement = [*self._node_comments(), *self._site_comments()]
        if placement and self.has_slurm:
            lines.append("The c10d rendezvous numbers nodes in the order of their host names.")
        lines += [*placement, *self.nccl_algorithm.comments, *self.notes]
        # The importer finds this list by its header, and applies it to the file's options.
        if self.assumed_values:
            lines.append(ASSUMED_KEYS_HEADER)
            lines += [_format_key(key, value) for key, value in self.assumed_values.items()]
        return [one_line(line) for line in lines]

    def _node_comments(self) -> list[str]:
        """Say which node ranks must have each GPU type, and which are the slow ones."""
        cluster = self.plan.cluster
        if not cluster.has_unequal_nodes:
            return []
        labels = []
        for kind in list_node_kinds(cluster):
            label = load_device(kind.device).name
            if kind.slowdown != 1:
                label += f" with slowdown {kind.slowdown:g}"
            labels.append(label)
        lines = ["The prediction assumes these node ranks for each kind of GPU:"]
        for label in dict.fromkeys(labels):
            lines += _format_node_ranks(label, [other == label for other in labels])
        return lines

    def _site_comments(self) -> list[str]:
        """Say which node ranks must run at each site."""
        sites = locate_sites(self.plan)
        if sites is None:
            return []
        node_sites = sites.list_node_sites(self.gpus_per_node)
        lines = ["The prediction assumes these node ranks at each site:"]
        for site in range(sites.num_sites):
            lines += _format_node_ranks(f"site {site}", [other == site for other in node_sites])
        return lines


def list_uneven_microbatches(plan: ResolvedPlan) -> tuple[int, ...]:
    """Return the micro-batches of each DP replica; nothing if all have equally many."""
    if plan.batch.balance != "time":
        return ()
    counts = tuple(plan.microbatches_per_replica)
    return counts if len(set(counts)) > 1 else ()


def _format_node_ranks(label: str, is_member: Sequence[bool]) -> list[str]:
    """Return the header lines that list some nodes, with consecutive ones as a range.

    >>> _format_node_ranks("site 0", [True, True, False, True])
    ['  site 0: 0-1, 3']
    """
    blocks = []
    for is_listed, block in groupby(range(len(is_member)), is_member.__getitem__):
        first, *others = block
        if is_listed:
            blocks.append(f"{first}-{others[-1]}" if others else str(first))
    text = f"{label}: {', '.join(blocks)}"
    return wrap(text, _COMMENT_WIDTH, initial_indent="  ", subsequent_indent="    ")


def _format_key(key: str, value: Any) -> str:
    """Format a line of the header, with quantities in handy units."""
    if value is None:
        return f"  {key} = {UNSET_VALUE}"
    short_value = tomllib.loads(to_short_toml({"value": value}))["value"]
    return f"  {key} = {toml_value(short_value)}"


def get_plan_value(plan: Plan | ResolvedPlan, key: str) -> Any:
    """Return the value of a dotted key in a plan."""
    section, name = key.split(".")
    if section == "rollout" and isinstance(plan, ResolvedPlan):
        plan = plan.source
    return getattr(getattr(plan, section), "global_" if name == "global" else name)


def differs_from_default(plan: Plan, key: str) -> bool:
    """Return whether a user-set plan key differs from the training library's default."""
    try:
        return bool(get_plan_value(plan, key) != get_plan_value(plan.replace({key: None}), key))
    except PlanError:  # other keys depend on it
        return True


def one_line(text: str) -> str:
    """Replace line breaks and control characters, which would end a comment, with spaces."""
    return replace_unprintable(text, " ")
