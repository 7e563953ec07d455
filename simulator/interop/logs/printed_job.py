"""What a training job printed about itself."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, fields
from typing import Any

from rehearsal.simulator.interop.logs.verl import VerlLog


@dataclass(frozen=True, slots=True)
class PrintedJob:
    """The resolved configuration in a job's output. A field is empty if the job omits it.

    Fields:
        settings: By the names of Hugging Face Trainer's and the program's options.
        model_config: The model's `config.json`.
        megatron: Megatron-LM's arguments, with their values as it prints them.
        verl: verl's settings, by dotted name.
        verl_log: verl's metrics, which give the lengths of the samples.
        dp_size: The number of data-parallel replicas.
        gpus_per_node: The processes that the launcher started on each node.
        num_node_gpus: The GPUs that the node has, whether or not the job uses them.
        tokens_per_step: The mean number of tokens in a global batch.
        warnings: (setting, reason) pairs for what the output leaves in doubt.
    """

    settings: Mapping[str, Any] = field(default_factory=dict)
    model_config: Mapping[str, Any] = field(default_factory=dict)
    deepspeed: Mapping[str, Any] = field(default_factory=dict)
    torchtitan: Mapping[str, Any] = field(default_factory=dict)
    megatron: Mapping[str, str] = field(default_factory=dict)
    verl: Mapping[str, Any] = field(default_factory=dict)
    verl_log: VerlLog | None = None
    world_size: int = 0
    dp_size: int = 0
    gpus_per_node: int = 0
    num_node_gpus: int = 0
    gpu_name: str = ""
    trainable_parameters: int = 0
    tokens_per_step: float = 0.0
    warnings: tuple[tuple[str, str], ...] = ()

    @property
    def has_configuration(self) -> bool:
        """Whether any library's configuration was found."""
        return bool(
            self.settings or self.deepspeed or self.torchtitan or self.megatron or self.verl
        )

    def merge(self, other: PrintedJob) -> PrintedJob:
        """Return this job, with the settings and fields that it lacks taken from another."""
        values = {
            item.name: getattr(self, item.name) or getattr(other, item.name)
            for item in fields(self)
        }
        values["settings"] = {**other.settings, **self.settings}
        return PrintedJob(**values)
