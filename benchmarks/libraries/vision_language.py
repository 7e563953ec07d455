"""Compare vision-language plans with small models of transformers, run on the CPU in bf16.

    python -m benchmarks.libraries.vision_language [MODEL_TYPE ...]

The encoder is sized to dominate the step. The comparison covers the FLOP of a forward and backward
pass, and the peak of live tensors, including weights, gradients and Adam's state.
"""

from __future__ import annotations

import json
import tempfile
from copy import deepcopy
from itertools import product
from math import prod
from pathlib import Path
from typing import Any, NamedTuple

import torch
import transformers
from torch.utils.flop_counter import FlopCounterMode

from benchmarks import build_parser
from benchmarks.libraries.transformers_memory import HfConfig, StorageTracker
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.prediction.peak_memory import find_step_peak
from rehearsal.simulator.prediction.resolve import resolve_plan
from rehearsal.simulator.prediction.results.flops_utilization import hardware_flop
from rehearsal.simulator.prediction.step.partitioning import partition_plan

_SEQ_LEN = 448
_MICRO_BATCH = 2
_IMAGE_TOKEN = 7
_GRID, _PATCH = 20, 8  # Qwen2.5-VL's windows of 8 patches do not divide the grid
_TEXT = {
    "num_hidden_layers": 2,
    "hidden_size": 64,
    "intermediate_size": 192,
    "num_attention_heads": 2,
    "num_key_value_heads": 2,
    "head_dim": 32,
    "vocab_size": 256,
}
_MROPE = {"rope_type": "default", "rope_theta": 1e4, "mrope_section": [4, 6, 6]}
_WIDTHS = {"hidden_size": 64, "intermediate_size": 256, "patch_size": _PATCH}
_VIT = _WIDTHS | {"num_hidden_layers": 4, "num_attention_heads": 2, "image_size": _GRID * _PATCH}
_QWEN_VIT = _WIDTHS | {"depth": 4, "num_heads": 2, "out_hidden_size": 64}
_QWEN = {"text_config": _TEXT | {"rope_parameters": _MROPE}}
CONFIGS: dict[str, HfConfig] = {
    "qwen2_vl": _QWEN | {"vision_config": _QWEN_VIT | {"embed_dim": 64}},
    "qwen2_5_vl": {
        **_QWEN,
        "vision_config": _QWEN_VIT | {"window_size": 8 * _PATCH, "fullatt_block_indexes": [3]},
    },
    "qwen3_vl": _QWEN | {"vision_config": _QWEN_VIT | {"deepstack_visual_indexes": [1, 2]}},
    "gemma3": {
        "text_config": _TEXT,
        "vision_config": _VIT | {"vision_use_head": False},
        "mm_tokens_per_image": 100,
    },
    "internvl": {"text_config": _TEXT | {"model_type": "qwen2"}, "vision_config": _VIT},
    "llava": {"text_config": _TEXT | {"model_type": "llama"}, "vision_config": _VIT},
}


class StepErrors(NamedTuple):
    """Relative errors of the predicted FLOP and peak tensors of a step."""

    flop: float
    peak: float


def compare_step(model_type: str, *, is_frozen: bool, recompute: str = "none") -> StepErrors:
    """Run one step with a frozen or trained encoder, and return the prediction's errors."""
    config: Any = transformers.AutoConfig.for_model(model_type, **deepcopy(CONFIGS[model_type]))
    config.image_token_id = _IMAGE_TOKEN
    num_images = 1 if model_type == "llava" else 3
    with tempfile.TemporaryDirectory() as folder:
        file = Path(folder) / "config.json"
        file.write_text(json.dumps(config.to_dict()), "utf-8")
        tables = {
            "model": {
                "file": str(file),
                "sequence_length": _SEQ_LEN,
                "images_per_sample": num_images,
                "image_pixels": (_GRID * _PATCH) ** 2,
                "freeze_vision_encoder": is_frozen,
            },
            "batch": {"micro": _MICRO_BATCH, "global": _MICRO_BATCH},
            "parallelism": {"recompute": recompute},
            "training": {"library": "hf-ddp-5"},
            "cluster": {"device": "h100", "gpus_per_node": 1},
        }
        job = partition_plan(resolve_plan(Plan.from_mapping(tables)))
        flop = hardware_flop(job)
        peak = find_step_peak(job).breakdown.allocated
    assert job.model.vision is not None
    # Transformers raises an error unless the predicted number of image tokens is right.
    inputs = _make_inputs(model_type, _MICRO_BATCH * num_images, job.model.vision.tokens)
    module = _build_module(config, is_frozen=is_frozen, recompute=recompute)
    real_flop = _count_flop(module, inputs)
    return StepErrors(flop / real_flop - 1, peak / _measure_peak(module, inputs) - 1)


def _build_module(config: Any, *, is_frozen: bool, recompute: str) -> Any:
    model_class: Any = transformers.AutoModelForImageTextToText
    module = model_class.from_config(config, dtype=torch.bfloat16).train()
    for name, parameter in module.named_parameters():
        is_encoder = ("visual" in name and "merger" not in name) or "vision_tower" in name
        parameter.requires_grad = not (is_frozen and is_encoder)
    if recompute == "full":
        module.activation_checkpointing_enable()
    return module


def _make_inputs(model_type: str, num_images: int, image_tokens: int) -> dict[str, torch.Tensor]:
    tokens = torch.ones(_MICRO_BATCH, _SEQ_LEN, dtype=torch.long)
    tokens[:, :image_tokens] = _IMAGE_TOKEN
    inputs = {"input_ids": tokens, "labels": tokens}
    pixels_shape: tuple[int, ...] = (num_images, 3, _GRID * _PATCH, _GRID * _PATCH)
    if model_type.startswith("qwen"):
        pixels_shape = (num_images * _GRID**2, 6 * _PATCH**2)
        inputs["image_grid_thw"] = torch.tensor([[1, _GRID, _GRID]] * num_images)
        inputs["position_ids"] = torch.arange(_SEQ_LEN).expand(3, _MICRO_BATCH, -1)
    elif model_type == "gemma3":
        inputs["token_type_ids"] = (tokens == _IMAGE_TOKEN).long()
    return inputs | {"pixel_values": torch.randn(pixels_shape)}


def _count_flop(module: Any, inputs: dict[str, torch.Tensor]) -> int:
    """Count a step's FLOP. PyTorch has no formula for the CPU's attention kernel."""

    def count_forward(query: torch.Size, key: torch.Size, *_: Any, **__: Any) -> int:
        return 4 * prod(query) * key[-2]

    def count_backward(_: torch.Size, *shapes: Any, **__: Any) -> int:
        return 2 * count_forward(*shapes)

    name = "_scaled_dot_product_flash_attention_for_cpu"
    formulas = {
        getattr(torch.ops.aten, name): count_forward,
        getattr(torch.ops.aten, f"{name}_backward"): count_backward,
    }
    with FlopCounterMode(display=False, custom_mapping=formulas) as counter:
        module(**inputs, use_cache=False).loss.backward()
    return int(counter.get_total_flops())


def _measure_peak(module: Any, inputs: dict[str, torch.Tensor]) -> int:
    """Return the peak bytes of a second step; the first one showed what has Adam's two moments."""
    adam_bytes = 2 * sum(each.nbytes for each in module.parameters() if each.grad is not None)
    module.zero_grad()
    tracker = StorageTracker()
    for tensor in (*module.parameters(), *inputs.values()):
        tracker.track(tensor.untyped_storage())
    with tracker:
        module(**inputs, use_cache=False).loss.backward()
    return tracker.peak_bytes + int(adam_bytes)


def main() -> None:
    """Print the errors of each model type."""
    parser = build_parser(__doc__)
    parser.add_argument("types", nargs="*", default=CONFIGS, metavar="MODEL_TYPE")
    options = parser.parse_args()
    transformers.logging.set_verbosity_error()
    print(f"{'model type':12}{'encoder':9}{'recompute':9}{'FLOP':>8}{'peak':>8}")
    cases = product(options.types, ("none", "full"), ("trained", "frozen"))
    for model_type, recompute, encoder in cases:
        flop, peak = compare_step(model_type, is_frozen=encoder == "frozen", recompute=recompute)
        print(f"{model_type:12}{encoder:9}{recompute:9}{flop:+8.1%}{peak:+8.1%}", flush=True)


if __name__ == "__main__":
    main()
