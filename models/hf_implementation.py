"""How Hugging Face transformers implements a model type.

Two types with the same architecture can save different tensors for the backward pass,
because their `modeling_*.py` files use different PyTorch operators. These choices apply
only to the `huggingface` kernels. Fused kernels, such as Megatron-LM's, ignore them.

Source: transformers 5.27, run on fake tensors by `benchmarks/transformers_memory.py`.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal

NormKind = Literal["native", "rms", "rms-fp32-gain", "layer-fp32"]
ActivationKernels = Literal[
    "native", "relu", "relu2", "gelu_new", "gelu_fast", "quick_gelu", "bloom", "gpt-oss"
]
SoftmaxKind = Literal["native", "fp32", "fp32-scores"]


@dataclass(frozen=True, slots=True, kw_only=True)
class HfImplementation:
    """Which PyTorch operators Hugging Face uses for a model type; the defaults are Llama's.

    Fields:
        norm: `native` is `nn.LayerNorm`. The others are written out in fp32, and apply their weight
            after (`rms`) or before the cast back to 16 bits.
        activation: `native` for a single kernel, or the name of a composite function.
        softmax: In eager attention, `native` keeps the dtype of the scores, `fp32` upcasts them,
            and `fp32-scores` also computes Q Kᵀ in fp32.
        has_sdpa: If False, attention defaults to eager.
        has_softcap: Whether a tanh caps the logits, and the scores of eager attention.
        always_masks: Whether SDPA gets a mask tensor even for plain causal attention.
        fuses_qkv, fuses_gate_up: Whether these projections are one Linear.
        concatenates_rope: Whether RoPE ends in a `cat`. If so, SDPA's output has the heads first,
            and is copied for the output projection.
        has_parallel_norms: Whether both norms of a block read the same tensor.
        has_fp32_router: Whether the MoE router casts its input to fp32.
        upcasts_logits: Whether the loss is computed in fp32 even without autocast.
    """

    norm: NormKind = "rms"
    activation: ActivationKernels = "native"
    softmax: SoftmaxKind = "fp32"
    has_sdpa: bool = True
    has_softcap: bool = False
    always_masks: bool = False
    fuses_qkv: bool = False
    fuses_gate_up: bool = False
    concatenates_rope: bool = False
    has_parallel_norms: bool = False
    has_fp32_router: bool = False
    upcasts_logits: bool = True


LLAMA = HfImplementation()
BERT = HfImplementation(norm="native", softmax="native", upcasts_logits=False)
GPT2 = HfImplementation(norm="native", activation="gelu_new", softmax="native", fuses_qkv=True)
DEEPSEEK = HfImplementation(has_fp32_router=True)
