"""The plan's `[model]` section: the architecture and its dimensions."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, Any, Literal, cast, get_args

from pydantic import Field
from typing_extensions import override

from rehearsal.models.catalogue import Family, Kernels
from rehearsal.models.fine_tuning.fake_quantization import FakeQuantization
from rehearsal.models.fine_tuning.lora import (
    AdapterPrecision,
    LoraTargetGroup,
    LoraTargets,
    SavedModule,
)
from rehearsal.models.fine_tuning.quantization import WeightFormat
from rehearsal.models.transformer_layers.transformer_shape import AttentionKind, LossPrecision, Task
from rehearsal.parsing.toml_section import FieldCodec, InvalidValueError, Section, format_value
from rehearsal.simulator.planning.sections.section import Dimension, DimensionOrZero
from rehearsal.simulator.planning.sections.value_types import MAX_CAPACITY_FACTOR, MAX_LAYERS
from rehearsal.units import COUNT_PATTERN, format_count, parse_count

_MAX_LORA_TARGETS = 100
_MIN_PARAMETERS = 1e5
_MAX_PARAMETERS = 1e14


@dataclass(frozen=True, slots=True)
class _LoraTargetsParser(FieldCodec):
    """Parses LoRA targets: the name of a group, or a list of module names."""

    @override
    def parse(self, value: object) -> LoraTargets:
        """Return the validated LoRA targets."""
        if value in get_args(LoraTargetGroup):
            return cast("LoraTargetGroup", value)
        names = tuple(value) if isinstance(value, list | tuple) else ()
        are_strings = all(isinstance(name, str) and name for name in names)
        if are_strings and 0 < len(names) <= _MAX_LORA_TARGETS:
            return names
        groups = ", ".join(get_args(LoraTargetGroup))
        raise InvalidValueError(
            f"expected LoRA targets, got {format_value(value)}",
            f'use one of {groups}, or a list of modules such as ["q_proj", "v_proj"]',
        )

    @override
    def schema(self) -> dict[str, Any]:
        """Return the JSON Schema of a group name or a list of names."""
        list_schema = {"type": "array", "items": {"type": "string", "minLength": 1}}
        limits = {"minItems": 1, "maxItems": _MAX_LORA_TARGETS}
        group_schema = {"type": "string", "enum": list(get_args(LoraTargetGroup))}
        return {"anyOf": [group_schema, {**list_schema, **limits}]}


@dataclass(frozen=True, slots=True)
class _ParameterCountParser(FieldCodec):
    """Parses a model's size: a number, or one with a suffix as on a model card."""

    @override
    def parse(self, value: object) -> float:
        """Return the number of parameters."""
        count = parse_count(value) if isinstance(value, str) else value
        is_number = isinstance(count, int | float) and not isinstance(count, bool)
        if is_number and _MIN_PARAMETERS <= cast("float", count) <= _MAX_PARAMETERS:
            return float(cast("float", count))
        sizes = f"from {format_count(_MIN_PARAMETERS)} to {format_count(_MAX_PARAMETERS)}"
        raise InvalidValueError(
            f"expected a number of parameters {sizes}, got {format_value(value)}",
            'write 30e9 or "30B" for 30 billion',
        )

    @override
    def schema(self) -> dict[str, Any]:
        """Return the JSON Schema of a number or a text."""
        number = {"type": "number", "minimum": _MIN_PARAMETERS, "maximum": _MAX_PARAMETERS}
        return {"anyOf": [number, {"type": "string", "pattern": COUNT_PATTERN}]}


class ModelSection(Section):
    """The model: a catalogue entry, a family with dimensions, or a config.json."""

    name: str | None = Field(
        default=None,
        description="Model from the catalogue (`simulate list models`), or a Hugging"
        " Face repository id such as `Qwen/Qwen3-8B`. Any dimension set below overrides"
        " the model's value.",
        json_schema_extra={"catalogue": "models"},
    )
    family: Family | None = Field(
        default=None,
        description="Architecture family of a custom model whose dimensions are set in this table.",
    )
    file: str | None = Field(
        default=None,
        description="Path of a Hugging Face config.json or checkpoint folder, or of a"
        " [capture](capture.md), relative to the plan. Any dimension set below overrides a"
        " config's value; a capture takes only `sequence_length` and `kernels`. The config of a"
        " multimodal model is read with or without its wrapper. Among the newest values of"
        " `model_type`, `qwen4`, `qwen4_moe` and `qwen4_exp` have linear attention, sparse"
        " attention over pooled keys, residual streams with low-rank gates, and n-gram embeddings."
        " Qwen3.8-Flash-Next is a `qwen4_exp` with an n-gram table of 51 billion parameters in its"
        " second block, which FSDP gathers whole on each GPU. `glm5_next` (GLM-5.3-Flash) has"
        " linear attention, sparse MLA over pooled keys and hyper-connections, whereas GLM-5.3 has"
        " the layers of `glm5.2`. `mistral_large4` has sparse MLA, partly without RoPE or with a"
        " shared KV latent. `muse_glimmer` and `muse_spark` have gated attention with sliding"
        " windows, and Spark also has gated residuals and a latent MoE. `hy_v4` and `hy_v4_vl`"
        " have sparse MLA with gates and sinks, and hyper-connections.",
    )
    parameters: Annotated[float | None, _ParameterCountParser()] = Field(
        default=None,
        description="Number of parameters to which the model is [scaled](models.md#model-size),"
        ' such as `30e9` or `"30B"`. It counts embeddings and all experts, but no encoders, MTP'
        " layers or adapters. Depth and width become those of published models of that size."
        " Any dimension set below describes the model before it is scaled. Default: the model's"
        " own size.",
        examples=[30e9],
    )
    layers: Annotated[int, Field(ge=1, le=MAX_LAYERS)] | None = Field(
        default=None, description="Number of transformer layers."
    )
    hidden: Dimension | None = Field(default=None, description="Hidden size.")
    heads: Dimension | None = Field(default=None, description="Number of attention heads.")
    kv_heads: Dimension | None = Field(
        default=None, description="Number of key-value heads for grouped-query attention (GQA)."
    )
    head_dim: Dimension | None = Field(
        default=None, description="Dimension of each attention head. Default: hidden / heads."
    )
    feed_forward: Dimension | None = Field(
        default=None, description="Intermediate size of the MLP."
    )
    sequence_length: Dimension | None = Field(
        default=None, description="Sequence length in tokens."
    )
    decoder_length: Dimension | None = Field(
        default=None,
        description="Target length of an encoder-decoder model, whose source length is"
        " `sequence_length`. Default: the same.",
    )
    vocabulary: Dimension | None = Field(
        default=None, description="Vocabulary size, including any padding."
    )
    tied_embeddings: bool | None = Field(
        default=None,
        description="Whether the LM head shares the weight of the token embedding."
        " Default: as in the model; true for the gpt and bert families.",
    )
    task: Task | None = Field(
        default=None,
        description="What the output head predicts. A classifier has no logits over the"
        " vocabulary. Default: as the config's `architectures` says, or sequence-classification"
        " if `num_labels` is set.",
    )
    num_labels: Dimension | None = Field(
        default=None,
        description="Number of outputs of a classification head; 1 for regression. Default: as in"
        " the config, or 2.",
        examples=[5],
    )
    attention: Literal[AttentionKind, "full"] | None = Field(
        default=None,
        description="Attention implementation: `flash` (FlashAttention);"
        " `full`, which is the same without the model's sliding window;"
        " `materialized`, which stores the full score matrix; or `masked`, which is"
        " SDPA with a dense mask tensor, as transformers passes for sliding windows and"
        " padded batches, and computes every score. Default: what the model was originally"
        " trained with (flash for llama).",
    )
    kernels: Kernels | None = Field(
        default=None,
        description="Implementation of the non-GEMM kernels (norms, activations, RoPE)."
        " Transformers: `library` (a training library's fused kernels, the default), `eager` (one"
        " PyTorch kernel per operator), `fused-norm` (eager with the fused norm of PyTorch since"
        " 2025), `huggingface`, `huggingface-autocast` (residuals, norms and softmax in fp32, as"
        " under torch.autocast), `compiled` (torch.compile), `liger` (Hugging Face with Liger's"
        " norms, RoPE, SwiGLU and fused linear cross-entropy), `unsloth` (the same, and"
        " `fused_lora`), `xla` or `engine` (Transformer"
        " Engine). CNNs: `eager`, `fused-norm` (cuDNN batch norm fused with ReLU and the residual),"
        " `fused-statistics` (the preceding convolution also computes the statistics) or"
        " `compiled`; the default is fused-norm in 16-bit precision, and eager otherwise or with"
        " framework = torch. RNNs: `library` (a fused cell, one layer at a time) or `eager`; the"
        " default is cuDNN, which overlaps the time steps of several layers. Recommendation models:"
        " `library` (NVIDIA's fused interaction kernel); the default is generic GEMMs.",
    )
    fused_loss: bool | None = Field(
        default=None,
        description="Whether a fused cross-entropy kernel computes the loss and overwrites the"
        " logits with their gradient. Default: only with Transformer Engine, Liger and compiled"
        " kernels. Set it to false if the loss is outside the compiled model. If fusion is only"
        " assumed, a job [fits](report.md#memory) only if it also does with an unfused loss.",
    )
    loss_precision: LossPrecision | None = Field(
        default=None,
        description="Precision of an unfused loss: `fp32` if the logits are upcast first, or the"
        " logits' own `bf16` or `fp16`, which halves the loss's memory. Default: fp32, except"
        " for transformers' models that do not upcast, such as BERT, and DPO under DeepSpeed.",
    )
    loss_chunks: Dimension | None = Field(
        default=None,
        description="Number of token chunks for chunked cross-entropy, which computes the logits,"
        " loss and gradients one chunk at a time (torchtitan uses 8 since 2026). Default: 1.",
        examples=[8],
    )
    loss_metrics: DimensionOrZero | None = Field(
        default=None,
        description="Number of extra cross-entropy evaluations per training step for"
        " metrics, on the same logits and without gradients. Default: 0.",
        examples=[2],
    )
    dropout: bool | None = Field(
        default=None,
        description="Whether the transformer layers apply dropout. Default: as the"
        " family was originally trained (true for gpt and bert).",
    )
    padding_mask: bool | None = Field(
        default=None,
        description="Whether bidirectional attention applies a padding mask. Default:"
        " true, except for vision transformers, whose inputs have no padding.",
    )
    experts: Dimension | None = Field(
        default=None, description="Number of routed experts per mixture-of-experts (MoE) layer."
    )
    top_k: Dimension | None = Field(
        default=None, description="Number of experts that each token is routed to."
    )
    expert_feed_forward: Dimension | None = Field(
        default=None, description="Intermediate size of each expert. Default: `feed_forward`."
    )
    shared_experts: DimensionOrZero | None = Field(
        default=None, description="Number of shared experts, which process every token."
    )
    dense_layers: DimensionOrZero | None = Field(
        default=None, description="Number of initial layers with a dense MLP instead of experts."
    )
    node_limit: DimensionOrZero | None = Field(
        default=None,
        description="The most nodes that the router sends a token to, or 0 for no limit. Routers"
        " that were trained with a limit are assumed to be as well balanced as DeepSeek-V3's.",
    )
    capacity_factor: Annotated[float, Field(gt=0, le=MAX_CAPACITY_FACTOR)] | None = Field(
        default=None,
        description="Expert capacity factor: tokens processed per expert, relative to"
        " perfectly balanced routing. Default: no tokens are dropped or padded.",
        examples=[1.25],
    )
    q_lora_rank: DimensionOrZero | None = Field(
        default=None,
        description="Multi-head latent attention (MLA): rank of the query compression;"
        " 0 disables it.",
    )
    kv_lora_rank: Dimension | None = Field(
        default=None,
        description="Multi-head latent attention (MLA): rank of the key-value compression.",
    )
    qk_nope_head_dim: Dimension | None = Field(
        default=None,
        description="Multi-head latent attention (MLA): query and key dimensions per"
        " head without RoPE.",
    )
    qk_rope_head_dim: Dimension | None = Field(
        default=None,
        description="Multi-head latent attention (MLA): query and key dimensions per"
        " head with RoPE.",
    )
    v_head_dim: Dimension | None = Field(
        default=None, description="Multi-head latent attention (MLA): value dimensions per head."
    )
    mtp_layers: Annotated[int, Field(ge=0, le=MAX_LAYERS)] | None = Field(
        default=None,
        description="Number of multi-token prediction (MTP) layers, each with its own"
        " logits and loss. They run on the last pipeline stage, unless"
        " `parallelism.stages` counts them. Default: none, whatever config.json says.",
        examples=[1],
    )
    images_per_sample: DimensionOrZero | None = Field(
        default=None,
        description="Images in each sample of a vision-language model. Their tokens are part of"
        " `sequence_length`. Default: 0, with which the encoder is loaded but does not run. Real"
        " runs and exported scripts cannot build the encoder.",
        examples=[1],
    )
    load_encoders: bool | None = Field(
        default=None,
        description="Whether the vision and audio encoders of a multimodal checkpoint are loaded."
        " Set it to false if the job builds only the language model. Default: true.",
    )
    image_pixels: Dimension | None = Field(
        default=None,
        description="Pixels per image after resizing. Gemma 3 and LLaVA have a fixed resolution."
        " Default: 768 x 768.",
        examples=[262144],
    )
    image_tiles: Dimension | None = Field(
        default=None,
        description="Tiles per image, with the thumbnail, for InternVL, Gemma 3 and LLaVA. Default:"
        " the tool's, or those that InternVL cuts `image_pixels` into, as a square if the number"
        " allows it and otherwise as a photo of 4:3; 1 for the other models.",
        examples=[13],
    )
    freeze_vision_encoder: bool | None = Field(
        default=None,
        description="Whether the vision encoder is frozen and gets no LoRA adapters."
        " Default: false.",
    )
    freeze_projector: bool | None = Field(
        default=None,
        description="Whether the projector (Qwen's mergers) is frozen and gets no LoRA adapters."
        " Default: false.",
    )
    freeze_language_model: bool | None = Field(
        default=None,
        description="Whether the language model is frozen and gets no LoRA adapters."
        " Default: false.",
    )
    lora_rank: Dimension | None = Field(
        default=None,
        description="LoRA rank. The base weights are frozen, and only the adapters are"
        " trained. Default: all weights are trained.",
        examples=[16],
    )
    lora_targets: Annotated[LoraTargets, _LoraTargetsParser()] | None = Field(
        default=None,
        description="Linear layers that get LoRA adapters: `all` in the transformer layers (PEFT's"
        " `all-linear`), those of `attention` or the `mlp`, one adapter on the fused `qkv`"
        " projection (as in NeMo's performance recipes), or a list of module names as in PEFT's"
        " `target_modules`. A list may include `lm_head`, `embed_tokens` and `experts` (the routed"
        " experts). Default: all. In Qwen4, only `all` includes the gates of the residual streams"
        " and the n-gram projections. In Muse and Hy4, `gate_proj` also matches a layer in"
        " attention. Adapters on the indexer of sparse attention get no gradient in transformers,"
        " so they do not count as trainable.",
        examples=[["q_proj", "v_proj"]],
    )
    adapter_precision: AdapterPrecision | None = Field(
        default=None,
        description="Precision of the LoRA adapters on a 16-bit model. `autocast`: fp32 weights"
        " under torch.autocast, as with PEFT's default `autocast_adapter_dtype` and a Trainer with"
        " `bf16` or `fp16`. `fp32`: the same without autocast, so the adapters compute in fp32."
        " `base`: the model's precision, without casts, as with torchtune and Megatron."
        " Default: autocast with Hugging Face, Liger or Unsloth kernels, unless DeepSpeed or FSDP"
        " casts the adapters; otherwise base.",
    )
    lora_dropout: Annotated[float, Field(ge=0, lt=1)] | None = Field(
        default=None,
        description="Dropout probability of the LoRA adapters' inputs. All values above 0 cost the"
        " same: a kernel, a mask and a copy of the input. Default: 0.",
        examples=[0.05],
    )
    fused_lora: bool | None = Field(
        default=None,
        description="Whether the LoRA layers and their SwiGLU are fused, as with Axolotl's"
        " `lora_mlp_kernel`, `lora_qkv_kernel` and `lora_o_kernel`. Default: only with Unsloth's"
        " kernels and no `lora_dropout`.",
    )
    modules_to_save: Annotated[tuple[SavedModule, ...], Field(strict=False)] | None = Field(
        default=None,
        min_length=1,
        description="Modules of which LoRA trains a full, untied copy and keeps the frozen"
        " original, as in PEFT: `embed_tokens`, `lm_head`. With `multi_modal_projector`, the"
        " projector itself is trained. The copies of a bf16 model stay in bf16, unless"
        " `training.parameter_precision` or the library makes them fp32. Default: none.",
        examples=[["embed_tokens", "lm_head"]],
    )
    fake_quantization: FakeQuantization | None = Field(
        default=None,
        description="Operands of the linear layers that quantization-aware training (torchao's QAT)"
        " rounds in each forward pass. Under LoRA, only in layers with an adapter. Default: none.",
    )
    quantization: WeightFormat | None = Field(
        default=None,
        description="Storage format of the frozen weights under LoRA: bitsandbytes' `nf4` (QLoRA),"
        " `fp4` or `int8`; `int4` (GPTQ, AWQ); block-scaled `fp8`; or `mxfp4` (routed experts"
        " only). For experts in NVFP4, `mxfp4` is closest, and 6 % too small. Default: the"
        " checkpoint's `quantization_config`, [with exceptions](fine-tuning.md#lora-and-qlora). A"
        " repository id tells that format, but a catalogue name such as `minimax-m2` does not.",
    )
    double_quantization: bool | None = Field(
        default=None,
        description="Whether the scales of nf4 or fp4 weights are quantized too."
        " Default: as in the checkpoint, or else false.",
    )
    quantize_experts: bool | None = Field(
        default=None,
        description="Whether nf4, fp4 or int8 also covers the routed experts. Default: only with"
        " Unsloth, or where each expert is a linear layer (see `training.stacked_experts`).",
    )
    widths: Annotated[tuple[Dimension, ...], Field(strict=False)] | None = Field(
        default=None,
        min_length=2,
        max_length=MAX_LAYERS,
        description="Layer widths of an MLP model, from input to output.",
    )
    image: Dimension | None = Field(
        default=None,
        description="Input height and width in pixels, for AlexNet, VGG, ResNet and"
        " the locally connected models.",
        examples=[64],
    )
    thinning: Dimension | None = Field(
        default=None,
        description="Factor by which the channel counts and hidden sizes of AlexNet,"
        " VGG, ResNet and the locally connected models are reduced.",
        examples=[8],
    )

    @property
    def has_fused_lora(self) -> bool:
        """Whether the LoRA layers are fused. With dropout, Unsloth falls back to PEFT's."""
        if self.fused_lora is None:
            return self.kernels == "unsloth" and not self.lora_dropout
        return self.fused_lora
