"""Import the images of a vision-language job, and which parts of its model are frozen.

Source: hiyouga/LLaMA-Factory @ff6d4d12, `hparams/`; modelscope/ms-swift @3602360a,
`swift/arguments/`; axolotl-ai-cloud/axolotl @067b021c, `utils/schemas/`.
"""

from __future__ import annotations

import re

from rehearsal.models.transformer_layers.vision_shape import VisionInput
from rehearsal.simulator.interop.importing.finetuning.spellings import (
    LORA_TARGET_OPTIONS,
    MODEL_NAME_OPTIONS,
)
from rehearsal.simulator.interop.importing.plan_builder import PlanBuilder
from rehearsal.simulator.interop.importing.tracked_settings import TrackedSettings
from rehearsal.simulator.planning.libraries.tool_record import FinetuningDefaults

_IMAGES = "model.images_per_sample"
_PIXELS = "model.image_pixels"
_TILES = "model.image_tiles"
_ENCODER = "model.freeze_vision_encoder"
_PROJECTOR = "model.freeze_projector"
_LANGUAGE_MODEL = "model.freeze_language_model"
_FREEZE_OPTIONS = {
    _ENCODER: ("freeze_vision_tower", "freeze_vit", "freeze_backbone", "freeze_mm_modules"),
    _PROJECTOR: (
        *("freeze_multi_modal_projector", "freeze_aligner", "freeze_merger", "freeze_mlp"),
        "freeze_mm_modules",
    ),
    _LANGUAGE_MODEL: ("freeze_language_model", "freeze_llm"),
}
_TUNE_OPTIONS = {
    _ENCODER: "tune_mm_vision",
    _PROJECTOR: "tune_mm_mlp",
    _LANGUAGE_MODEL: "tune_mm_llm",
}
_IMAGE_WORD = re.compile(
    r"vlm?(?![a-z])|llava|vision|mllm|multi.?modal|image|ocr|coco|vqa|processor$|_v$"
)
"""Marks a model, data set or processor as one for images. Other jobs may train on text alone."""


def read_vision(
    settings: TrackedSettings, defaults: FinetuningDefaults, builder: PlanBuilder
) -> None:
    """Set the images and the frozen parts, if the plan's model has an encoder."""
    shape = builder.build_shape()
    is_tiled = settings.get_bool("crop_to_patches", "dynamic_image_size")
    is_tiled = defaults.tiles_images if is_tiled is None else is_tiled
    if shape is None or "vision" in shape.unmodelled_encoders:
        return  # the options stay unread, and so get a warning
    if shape.vision is None:
        if defaults.is_config_driven:  # in a custom script, they may freeze a text model
            _read_frozen_parts(settings, defaults)
        return
    is_frozen = _read_frozen_parts(settings, defaults)
    limits = (
        settings.get_int("image_max_pixels"),
        settings.get_int("max_pixels"),
        (settings.get_int("image_max_tokens") or 0) * shape.vision.pixels_per_token,
        (settings.get_int("image_size") or 0) ** 2,
    )
    max_pixels = min(filter(None, limits), default=None)
    names = (*MODEL_NAME_OPTIONS, "dataset", "dataset_name", "train_dataset", "processor_type")
    texts = (builder.source, *(str(settings.values.get(name, "")) for name in names))
    if (
        max_pixels
        or is_frozen[_LANGUAGE_MODEL]
        or any(_IMAGE_WORD.search(t.lower()) for t in texts)
    ):
        builder.guess(_IMAGES, 1, "the data set decides it, and videos are not modelled")
    if _IMAGES not in builder.values:
        return
    for key, value in is_frozen.items():
        if value or (defaults.freezes_vision and key != _LANGUAGE_MODEL):
            builder.set(key, value)
    encoder = shape.vision
    limit = settings.get_int("max_num", "max_dynamic_patch", "max_patches")
    if encoder.max_tiles == 1:
        builder.set(_PIXELS, max_pixels, "the job's limit; smaller images take less")
    elif is_tiled is False:
        builder.set(_TILES, 1, "the job does not cut images into tiles")
    elif limit or is_tiled:
        limit = limit or encoder.max_tiles
        note = "the job's limit, with the thumbnail; the aspect ratio may give fewer"
        builder.set(_TILES, limit + 1 if limit > 1 else limit, note)
    num_images = builder.get_int(_IMAGES)
    pixels = builder.get_int(_PIXELS, encoder.default_pixels)
    num_tokens = VisionInput(encoder, num_images, pixels, builder.get_int(_TILES, 0)).tokens
    for key in ("model.sequence_length", "rollout.prompt_length", "batch.mean_length"):
        length = builder.get_int(key, 0)
        if not 0 < length <= num_tokens:
            continue
        if builder.is_guess(key):
            remark = f"{length} tokens of text, and {num_tokens} of images"
            builder.replace_with_guess(key, length + num_tokens, remark)
            continue
        size_key = _PIXELS
        size = length // 2 // num_images * encoder.pixels_per_token
        if encoder.max_tiles > 1:
            size_key = _TILES
            size = max(1, size // encoder.tile_size**2)
        builder.unset(size_key)
        builder.guess(size_key, size, f"half of a sample, which cannot hold {num_tokens} tokens")


def _read_frozen_parts(settings: TrackedSettings, defaults: FinetuningDefaults) -> dict[str, bool]:
    targets = settings.get_text(*LORA_TARGET_OPTIONS)
    targets_text_only = re.search(r"(language_)?model\\?\.layers", targets) and "vis" not in targets
    freezes_vision = defaults.freezes_vision or bool(targets_text_only)
    is_frozen = {}
    for key, options in _FREEZE_OPTIONS.items():
        flag = settings.get_bool(*options)
        is_tuned = settings.get_bool(_TUNE_OPTIONS[key])
        default = (freezes_vision and key != _LANGUAGE_MODEL) if is_tuned is None else not is_tuned
        is_frozen[key] = default if flag is None else flag
    return is_frozen
