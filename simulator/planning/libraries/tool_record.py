"""Everything that Rehearsal knows about one tool, such as Axolotl, that runs on a library."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from typing import Any

from rehearsal.models.fine_tuning.lora import AdapterPrecision, LoraTargets
from rehearsal.models.transformer_layers.transformer_shape import TransformerShape
from rehearsal.simulator.planning.libraries.computed_defaults import (
    CONTIGUOUS_CP,
    RL_OBJECTIVES,
    LibraryDefaults,
    SectionValues,
)
from rehearsal.simulator.planning.libraries.layout_rules import with_only_contiguous_cp
from rehearsal.simulator.planning.libraries.layout_support_check import LibrarySupport, PlanSections
from rehearsal.simulator.planning.libraries.memory_options import MemoryOptions, Spelling
from rehearsal.simulator.planning.libraries.option_names import OptionNames
from rehearsal.simulator.planning.libraries.record import Library
from rehearsal.topologies.hardware import FULL_PRECISIONS


@dataclass(frozen=True, slots=True, kw_only=True)
class Backend:
    """How a tool differs from one of the libraries that it runs on.

    Fields:
        defaults: The values of unset plan keys, which override the library's.
        job_defaults: Returns the plan values of this backend's options, where a job leaves them
            unset. They add to those that `unset_option_defaults.py` derives from the tool's record.
        patched_keys: The keys whose defaults need its patches of the library, which exports lack.
        support: The layouts that it can launch, if they are not the library's.
        memory_options: Its spellings in OOM advice and search, which replace the library's. None
            means that it has no such option.
        rl_defaults: Further defaults of plans with GRPO or PPO.
        rl_memory_options: The spellings for such plans, in place of `memory_options`.
        alternatives: Its other backends that a job can select, and that shard or offload more.
    """

    defaults: LibraryDefaults = field(default_factory=dict)
    job_defaults: Callable[[Tool, SectionValues], LibraryDefaults] | None = None
    patched_keys: frozenset[str] = frozenset()
    support: LibrarySupport | None = None
    memory_options: Mapping[str, Spelling | None] = field(default_factory=dict)
    rl_defaults: LibraryDefaults = field(default_factory=dict)
    rl_memory_options: Mapping[str, Spelling | None] = field(default_factory=dict)
    alternatives: tuple[str, ...] = ()

    def get_defaults(self, sections: Mapping[str, Any]) -> LibraryDefaults:
        """Return the defaults for a plan's objective, except those of sections that it lacks."""
        if sections["training"].objective not in RL_OBJECTIVES:
            return self.defaults
        defaults = {**self.defaults, **self.rl_defaults}
        return {k: v for k, v in defaults.items() if sections.get(k.partition(".")[0])}

    def with_contiguous_cp(self) -> Backend:
        """Return this backend for a tool that cuts sequences itself, into contiguous chunks."""
        assert self.support is not None
        return replace(
            self,
            defaults={**self.defaults, **CONTIGUOUS_CP},
            patched_keys=self.patched_keys.union(CONTIGUOUS_CP),
            support=with_only_contiguous_cp(self.support),
        )

    def extend_options(self, options: MemoryOptions, plan: PlanSections) -> MemoryOptions:
        """Return the options that save memory in this tool, given those of the library."""
        is_rl = plan.training.objective in RL_OBJECTIVES
        spellings = {
            key: spelling
            for key, spelling in (self.rl_memory_options if is_rl else self.memory_options).items()
            if spelling is not None and not (callable(spelling) and spelling(plan) is None)
        }
        return options._replace(spellings=spellings, alternatives=self.alternatives)


HOST_LOADING = 'from_pretrained(device_map="cpu")'
"""How a script that loads the model itself keeps quantized weights on the host."""
RESIDENT_DEFAULTS: LibraryDefaults = {"rollout.sleep": False, "rollout.offload": ()}
"""The defaults of an RL tool that keeps its generator and all of its models on the GPU."""


@dataclass(frozen=True, slots=True, kw_only=True)
class FinetuningDefaults:
    """What a fine-tuning job does where its config is silent.

    The default values describe a script that uses Hugging Face's Trainer.
    """

    owner: str = "Trainer"
    """Whose defaults these are, for messages."""
    is_config_driven: bool = False
    """Whether the config decides everything, so that no code of the user can change the job."""
    has_fixed_option_names: bool = False
    """Whether its options are known, so that the names of others need no guessing."""
    trainer_names: Mapping[str, str] = field(default_factory=dict)
    """The name under which the importer reads each option that the tool calls otherwise."""
    option_values: Mapping[str, object] = field(default_factory=dict)
    """The values of unset options, by the names that the importer reads."""

    micro_batch_size: int = 8
    global_batch_size: int | None = None
    """The batch size that its default number of accumulation steps reaches."""
    local_batch_option: str | None = None
    """The option for the samples per GPU and step, from which it derives accumulation steps."""
    evaluation_batch_size: int | None = 8
    """None if it is the micro-batch size."""
    evaluation_conditions: tuple[tuple[str, ...], ...] = (
        ("eval_strategy", "evaluation_strategy", "do_eval", "eval_on_start"),
    )
    """Groups of options. A job evaluates if it turns on an option of each group."""
    has_checkpointing: bool | None = None
    """Whether activation checkpointing is on; None if the script decides."""

    enables_bf16: bool = False
    """Whether it trains in bf16 unless its own `bf16` or `fp16` option says otherwise."""
    defaults_to_fp32: bool = False
    """Whether a job that names no precision is known to train in fp32."""
    likely_precision: str | None = None
    """The guess for a job that names no precision, if it is not fp32."""
    loads_16_bit: bool | None = None
    """Whether full fine-tuning with DDP loads 16-bit weights; None if the script decides."""
    has_master_weights: bool = True
    """Whether bf16 training under FSDP keeps fp32 master weights."""

    has_lora: bool = False
    lora_rank: int | None = None
    lora_targets: LoraTargets | None = None
    has_peft_targets: bool = False
    """Whether unset targets are left to PEFT, which has a default for each architecture."""
    adapter_precision: AdapterPrecision | None = None
    has_double_quantization: bool = False
    """Whether the scales of 4-bit weights are quantized too."""
    has_quantization_methods: bool = True
    """Whether an option can select another 4-bit format than that of bitsandbytes."""

    freezes_vision: bool = False
    """Whether the encoder and projector of a vision-language model are frozen."""
    tiles_images: bool | None = None
    """Whether InternVL's images are cut into tiles; None if its processor decides."""

    fsdp_library: str = "hf-fsdp"
    always_uses_fsdp: bool = False
    fsdp_options_enable_fsdp: bool = False
    """Whether any `fsdp_*` option switches FSDP on."""
    has_deepspeed_presets: bool = False
    """Whether a name such as `zero3_offload` stands for a DeepSpeed config that it includes."""
    device_map_launcher: str | None = None
    """The launcher that spreads the layers over all visible GPUs that have no process."""
    has_command_in_comments: bool = False
    """Whether its configs begin with a comment that holds their launch command."""

    def selects_16_bit_weights(self, precision: str | None, *, is_forced: bool) -> bool | None:
        """Return whether a job with DDP loads 16-bit weights; None if the script decides.

        Args:
            is_forced: Whether the job has LoRA, or an option that asks for them.
        """
        if precision in FULL_PRECISIONS:
            return False
        # The gradient scaler of fp16 needs fp32 weights.
        return is_forced or (precision != "fp16" and self.loads_16_bit)

    def select_lora_targets(self, shape: TransformerShape) -> LoraTargets | None:
        """Return the layers that get adapters in a job that lists none; None if unknown."""
        if self.has_peft_targets:
            return ("q_proj", "v_proj") if shape.family == "llama" else None
        return "attention" if self.skips_experts(shape) else self.lora_targets

    def skips_experts(self, shape: TransformerShape) -> bool:
        """Return whether "all" finds only attention, as transformers 5 stacks the experts."""
        # These tools pass PEFT the names of the model's linear modules instead of `all-linear`.
        moe = shape.experts
        has_mlp_modules = not moe or moe.shared_experts or moe.shared_width or moe.dense_layers
        return self.is_config_driven and not has_mlp_modules


@dataclass(frozen=True, slots=True, kw_only=True)
class RlTraits:
    """What a tool's RL loop does around its library's passes. The defaults apply without a tool."""

    balances_updates: bool = False
    """Whether DP ranks get equally many tokens in each update, and not only in the whole step."""
    serializes_batch: bool = True
    """Whether a controller sends the padded samples to the trainer's ranks for every pass."""
    offloads_after_each_phase: bool = False
    """Whether offloaded states return to the host after each phase, or only for generation."""
    swaps_reference: bool = False
    """Whether an offloaded reference overwrites the policy's weights, which wait on the host."""
    slices_logits: bool = False
    """Whether the loss runs on a slice of the logits for each sample of a packed micro-batch."""
    serves_whole_context: bool = False
    """Whether vLLM's `max_model_len` defaults to the model's context, not to the job's limits."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Tool:
    """A program that configures and launches training libraries, or one version of it.

    Fields:
        name: The value of `training.tool`. No behaviour depends on it.
        version: The release or commit that the record was checked against; empty if unknown.
        backends: The libraries that it runs on. With any other, the tool has no effect on a plan.
        option_names: The options that it has besides the Trainer's.
        option_defaults: The values of those options that a job leaves unset, by their names.
        superseded_in: The first release that this record no longer describes; empty if current.
        always_has_reference: Whether RL runs a reference model even without a KL term.
        checkpoints_frozen_layers: Whether checkpointing also covers a frozen vision encoder.
        tiles_logits: Whether its fused loss computes the logits in tiles, and again in backward.
        stacks_experts: Whether its own models hold all experts in one tensor, unquantized.
        quantizes_with_torchao: Whether its NF4 weights are torchao's, and not bitsandbytes'.
        host_loading: Its options that keep quantized weights on the host until FSDP shards them;
            empty if it has none.
        runs_own_script: Whether the user's code loads and prepares the model. TRL, LLaMA-Factory,
            ms-swift and OpenRLHF leave QLoRA's embeddings in 16 bits, and Axolotl casts them back.
        has_own_loop: Whether supervised training has its own loop and loss, and not the Trainer's.
        evaluates_with_liger_loss: Whether its trainer tells Liger to skip the logits in evaluation.
    """

    name: str
    version: str = ""
    backends: Mapping[str, Backend]
    option_names: OptionNames = field(default_factory=lambda: OptionNames("", {}))
    option_defaults: Mapping[str, object] = field(default_factory=dict)
    finetuning: FinetuningDefaults = field(default_factory=FinetuningDefaults)
    rl: RlTraits = field(default_factory=RlTraits)
    superseded_in: tuple[int, ...] = ()
    always_has_reference: bool = False
    checkpoints_frozen_layers: bool = True
    tiles_logits: bool = False
    stacks_experts: bool = False
    quantizes_with_torchao: bool = False
    host_loading: str = HOST_LOADING
    runs_own_script: bool = False
    has_own_loop: bool = False
    evaluates_with_liger_loss: bool = False

    @property
    def family(self) -> str:
        """The name without the version that the records of earlier releases have as a suffix."""
        return self.name.rpartition("-")[0] if self.superseded_in else self.name

    @property
    def has_default_reference(self) -> bool:
        """Whether an RL job that sets no option runs a reference model."""
        return self.always_has_reference or bool(self.get_default("kl_coefficient"))

    def get_default(self, key: str) -> Any:
        """Return the default of the option that `option_names` lists under `key`, if any."""
        names = self.option_names
        return self.option_defaults.get(names[key]) if key in names.names else None

    def derive_earlier(
        self,
        version: str,
        superseded_in: tuple[int, ...],
        defaults: Mapping[str, object] | None = None,
        **fields: Any,
    ) -> Tool:
        """Return the record of the releases up to `version`, with other option defaults by key."""
        changed = {self.option_names[key]: value for key, value in (defaults or {}).items()}
        return replace(
            self,
            name=f"{self.family}-{version}",
            version=version,
            superseded_in=superseded_in,
            option_defaults={**self.option_defaults, **changed},
            **fields,
        )

    def extend(self, library: Library, backend: Backend) -> Library:
        """Return the record of a library as this tool runs it."""
        support = backend.support or library.support
        # The tool's code is not the user's, so the library's extensions do not apply.
        extensions = tuple(e for e in support.extensions if e not in library.support.extensions)

        def select_defaults(sections: Mapping[str, Any]) -> LibraryDefaults:
            defaults = dict(library.get_defaults(sections))
            key = "parallelism.context_method"
            if defaults.get(key) not in support.context_methods:  # the tool has its own CP
                defaults.pop(key, None)
            return {**defaults, **backend.get_defaults(sections)}

        return replace(
            library,
            # Errors about the layout name whoever limits it.
            name=f"{self.name} on {library.name}" if backend.support else library.name,
            defaults=select_defaults,
            support=replace(support, extensions=extensions),
            allows_uneven_batches=False,  # every tool has one number of accumulation steps
            memory_options=lambda plan: backend.extend_options(
                library.get_memory_options(plan), plan
            ),
        )
