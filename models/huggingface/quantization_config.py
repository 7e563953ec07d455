"""The format in which a checkpoint stores its weights: `quantization_config`.

Source: huggingface/transformers 5.27, `utils/quantization_config.py`.
"""

from __future__ import annotations

from typing import NamedTuple

from rehearsal.models.fine_tuning.quantization import WeightFormat
from rehearsal.models.huggingface.config import HfConfig

_QUANTIZATION_CONFIG_KEY = "quantization_config"
_COMPRESSED_TENSORS = "compressed-tensors"
_MODELOPT = "modelopt"
_EXPERT_COUNT_KEYS = frozenset({"num_experts", "n_routed_experts", "num_local_experts"})
_FORMAT_BY_METHOD: dict[str, WeightFormat] = {"fp8": "fp8", "mxfp4": "mxfp4"}
_FORMAT_BY_NUMBER_TYPE: dict[tuple[str, int], WeightFormat] = {
    ("int", 4): "int4",
    ("float", 8): "fp8",
}


class CheckpointFormat(NamedTuple):
    """The contents of a `quantization_config`.

    Fields:
        method: The `quant_method` key.
        weight_format: None if the format is not modelled.
    """

    method: str
    weight_format: WeightFormat | None
    is_double_quantized: bool = False

    @property
    def is_for_inference(self) -> bool:
        """Whether the format is meant for inference, so that most trainers dequantize it."""
        return self.method in {*_FORMAT_BY_METHOD, _COMPRESSED_TENSORS, _MODELOPT}


def read_checkpoint_format(root_config: HfConfig) -> CheckpointFormat | None:
    """Return the quantization in a `config.json`, if it has any.

    Raises:
        ConfigError: a value has the wrong type.
    """
    config = root_config.get_subconfig(_QUANTIZATION_CONFIG_KEY)
    if not config.content:
        config = root_config.get_subconfig("text_config").get_subconfig(_QUANTIZATION_CONFIG_KEY)
    if not config.content:
        return None
    method = config.get_str("quant_method").lower()[:40] or "bitsandbytes"
    if method == "bitsandbytes":
        return _parse_bitsandbytes(config)
    if method in {"gptq", "awq"}:
        bits = config.get_int(config.resolve_key("bits", "w_bit"), 4)
        return CheckpointFormat(method, "int4" if bits == 4 else None)
    if method == _COMPRESSED_TENSORS:
        return CheckpointFormat(method, _parse_compressed_tensors(config))
    if method == _MODELOPT:
        return CheckpointFormat(method, _parse_modelopt(config, root_config))
    if method == "fp8" and root_config.get_str("expert_dtype") == "fp4":
        return CheckpointFormat(method, "mxfp4")  # the experts hold nearly all weights
    return CheckpointFormat(method, _FORMAT_BY_METHOD.get(method))


def _parse_compressed_tensors(config: HfConfig) -> WeightFormat | None:
    """Return the format that all groups of layers share, if it is modelled."""
    groups = config.get_subconfig("config_groups")
    formats = set()
    for name in groups.content:
        weights = groups.get_subconfig(name).get_subconfig("weights")
        number_type = (weights.get_str("type"), weights.get_int("num_bits", 16))
        formats.add(_FORMAT_BY_NUMBER_TYPE.get(number_type))
    return formats.pop() if len(formats) == 1 else None


def _parse_modelopt(config: HfConfig, root_config: HfConfig) -> WeightFormat | None:
    """Return the closest format. Experts in NVFP4 take 4.5 bits per weight, and in MXFP4 4.25."""
    layers = config.get_subconfig("quantized_layers")
    algorithms = {layers.get_subconfig(name).get_str("quant_algo") for name in layers.content}
    algorithms = algorithms or {config.get_str("quant_algo")}
    if all(algorithm.startswith("FP8") for algorithm in algorithms):
        return "fp8"
    keys = {*root_config.content, *root_config.get_subconfig("text_config").content}
    has_nvfp4 = any("NVFP4" in algorithm for algorithm in algorithms)
    return "mxfp4" if has_nvfp4 and keys & _EXPERT_COUNT_KEYS else None


def _parse_bitsandbytes(config: HfConfig) -> CheckpointFormat:
    def is_loaded_in_bits(bits: int) -> bool:
        key = config.resolve_key(f"load_in_{bits}bit", f"_load_in_{bits}bit")
        return config.get_bool(key, default=False)

    if not is_loaded_in_bits(4):
        return CheckpointFormat("bitsandbytes", "int8" if is_loaded_in_bits(8) else None)
    is_double_quantized = config.get_bool("bnb_4bit_use_double_quant", default=False)
    is_nf4 = config.get_str("bnb_4bit_quant_type") == "nf4"
    return CheckpointFormat("bitsandbytes", "nf4" if is_nf4 else "fp4", is_double_quantized)
