"""The plan's `[rollout]` section: the generation phase of reinforcement learning."""

from __future__ import annotations

from typing import Annotated, Literal

from pydantic import Field

from rehearsal.models.fine_tuning.quantization import WeightFormat
from rehearsal.parsing.toml_section import Section
from rehearsal.simulator.planning.sections.section import Dimension, PositiveCount
from rehearsal.simulator.planning.sections.value_types import MAX_DEVICES

MAX_STALENESS = 64
_MAX_TOKENS = 16_777_216  # 2 ** 24

OffloadedState = Literal["weights", "optimizer", "reference"]
_MeanLength = Annotated[float, Field(ge=1, le=_MAX_TOKENS)]


class RolloutSection(Section):
    """Generation of responses in GRPO and PPO, and how it overlaps with training."""

    prompts: Dimension = Field(description="Prompts per RL step.", examples=[64])
    samples_per_prompt: Dimension = Field(
        default=1,
        description="Responses to each prompt (the group size). An RL step has `prompts` x"
        " `samples_per_prompt` / `batch.global` optimizer updates.",
        examples=[16],
    )
    prompt_length: _MeanLength = Field(description="Mean prompt length in tokens.", examples=[200])
    response_length: _MeanLength | None = Field(
        default=None,
        description="Mean response length in tokens, after truncation. Required without"
        " `lengths_file`.",
        examples=[3000],
    )
    max_response_length: Annotated[int, Field(ge=1, le=_MAX_TOKENS)] = Field(
        description="Length in tokens at which a response is truncated. With `prompt_length`, it"
        " sets the default `model.sequence_length`.",
        examples=[8192],
    )
    length_spread: Annotated[float, Field(ge=0, le=3)] | None = Field(
        default=None,
        description="Standard deviation of the log of the response lengths; 0 makes them equal."
        " Default: 0.8, and one response in 1,000 runs on to `max_response_length`.",
        examples=[0.5],
    )
    lengths_file: str | None = Field(
        default=None,
        description="Text file of measured response lengths: a list, or a table with a"
        " `response_length` column. It replaces `response_length` and `length_spread`.",
        examples=["lengths.txt"],
    )
    oversampling: Annotated[float, Field(ge=1, le=64)] = Field(
        default=1.0,
        description="Prompts generated per prompt trained on. DAPO's dynamic sampling discards"
        " the surplus.",
        examples=[3.0],
    )
    tensor: PositiveCount | None = Field(
        default=None,
        description="TP size of each generator (inference engine). Default: the smallest that"
        " leaves half of the generator's memory for the KV cache.",
        examples=[4],
    )
    expert: PositiveCount = Field(
        default=1,
        description="EP size of generation: a multiple of `tensor`. The generators of an EP group"
        " hold one copy of the experts together. With 1, TP shards every expert.",
        examples=[16],
    )
    quantization: WeightFormat | None = Field(
        default=None,
        description="Storage format of the generators' weights. Default: `model.quantization`.",
        examples=["fp8"],
    )
    fp8_cache: bool = Field(
        default=False, description="Whether the KV cache is in FP8 (vLLM's `kv_cache_dtype`)."
    )
    memory_fraction: Annotated[float, Field(gt=0, le=1)] | None = Field(
        default=None,
        description="Fraction of GPU memory for a generator's weights and KV cache (vLLM's"
        " `gpu_memory_utilization`). Default: 0.6 if colocated, else 0.8.",
        examples=[0.7],
    )
    cuda_graph: bool = Field(
        default=True,
        description="Whether generators decode with CUDA graphs; false is vLLM's `enforce_eager`.",
    )
    max_sequences: Dimension = Field(
        default=1024,
        description="Most sequences that a generator decodes at once (vLLM's `max_num_seqs`).",
    )
    max_batched_tokens: Dimension = Field(
        default=8192,
        description="Most tokens in one iteration of a generator, which reserves memory for their"
        " activations (vLLM's `max_num_batched_tokens`).",
    )
    max_context_length: Annotated[int, Field(ge=1, le=_MAX_TOKENS)] | None = Field(
        default=None,
        description="Tokens of one sequence that a generator's KV cache must hold before it starts"
        " (vLLM's `max_model_len`). Default: those of a prompt with the longest response.",
        examples=[32768],
    )
    sleep: bool = Field(
        default=True,
        description="Whether a colocated generator frees its weights and KV cache while the trainer"
        " runs (vLLM's sleep mode). TRL, ms-swift and OpenRLHF default to false.",
    )
    offload: Annotated[tuple[OffloadedState, ...], Field(strict=False)] | None = Field(
        default=None,
        description="The trainer's states that are in host memory outside the phases that use"
        " them: weights, optimizer, reference. Default: those that would not fit otherwise. The"
        " interval includes the time of these copies on [a slow host](fine-tuning.md#cpu-offload).",
        examples=[["optimizer", "reference"]],
    )
    gpus: Annotated[int, Field(ge=0, le=MAX_DEVICES)] = Field(
        default=0,
        description="GPUs of the cluster that only generate; `[parallelism]` describes the others."
        " Whole nodes or sites, or equally many on each node. With 0, generation and training are"
        " colocated and take turns on all GPUs.",
        examples=[64],
    )
    max_staleness: Annotated[int, Field(ge=0, le=MAX_STALENESS)] = Field(
        default=0,
        description="RL steps by which a sample's weights may lag the trainer's: 0 is lockstep,"
        " 1 is one step off, and more is asynchronous. Requires `gpus` or `in_flight_updates`.",
        examples=[1],
    )
    in_flight_updates: bool | None = Field(
        default=None,
        description="Whether generators load new weights in the middle of their responses,"
        " instead of finishing them first. Default: true if `max_staleness` exceeds 1.",
        examples=[True],
    )

    @property
    def num_samples(self) -> int:
        """The samples that one RL step trains on."""
        return self.prompts * self.samples_per_prompt

    @property
    def num_generated_prompts(self) -> int:
        """The prompts that one RL step generates for, including those that it discards."""
        return round(self.prompts * self.oversampling)

    @property
    def max_sample_length(self) -> int:
        """The tokens of a mean prompt with the longest response."""
        return round(self.prompt_length) + self.max_response_length

    @property
    def has_in_flight_updates(self) -> bool:
        """Whether new weights reach the generators in the middle of responses."""
        if self.in_flight_updates is None:
            return self.max_staleness > 1
        return self.in_flight_updates and self.max_staleness > 0

    @property
    def scheme(self) -> str:
        """`colocated`, `colocated-asynchronous`, `lockstep`, `one-step-off` or `asynchronous`."""
        if not self.gpus:
            return "colocated-asynchronous" if self.max_staleness else "colocated"
        if not self.max_staleness:
            return "lockstep"
        is_one_step_off = self.max_staleness == 1 and not self.has_in_flight_updates
        return "one-step-off" if is_one_step_off else "asynchronous"
