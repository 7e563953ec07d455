"""The dimensions of a vision-language model's encoder, and the images that it reads."""

from __future__ import annotations

from dataclasses import dataclass
from math import sqrt
from typing import Literal

from rehearsal.models.hf_implementation import HfImplementation
from rehearsal.models.transformer_traits import TransformerTraits

_DEFAULT_PIXELS = 768 * 768  # LLaMA-Factory's `image_max_pixels`


@dataclass(frozen=True, slots=True, kw_only=True)
class VisionShape:
    """A vision transformer (ViT), and the projector from its output to the language model.

    Fields:
        module_names: The names of the `nn.Linear` modules, by operator.
        patch_size: Side of a patch in pixels.
        channels: Values per pixel. Qwen repeats an image as two video frames.
        tile_size: Side of the square that the encoder reads; 0 if it reads any resolution.
        max_tiles: The most tiles that the processor cuts an image into.
        merged_patches: Patches that become one token of the language model.
        positions: Rows of the learned position table.
        keeps_class_token: Whether the language model also gets the class token.
        window: Side of an attention window in patches; 0 for full attention.
        full_attention_blocks: Indices of the blocks that have no window.
        unused_blocks: Final blocks whose output the projector does not read.
        unused_parameters: Those of a pooling head, whose output is not read either.
        projector: Qwen's `merger`, Gemma's `pooling`, InternVL's `pixel shuffle` or LLaVA's `mlp`.
        feature_layers: Blocks whose outputs LLaVA concatenates for its projector.
        deepstack_blocks: Indices of the blocks whose output has a merger of its own (Qwen3-VL).
        has_input_hook: Whether `enable_input_require_grads` finds the patch embedding.
        has_bidirectional_tokens: Whether the language model attends both ways within an image.
    """

    layers: int
    hidden: int
    heads: int
    feed_forward: int
    traits: TransformerTraits
    modeling: HfImplementation
    module_names: tuple[tuple[str, str], ...]
    patch_size: int
    channels: int
    has_patch_bias: bool = True
    tile_size: int = 0
    max_tiles: int = 1
    merged_patches: int = 1
    positions: int = 0
    has_class_token: bool = False
    keeps_class_token: bool = False
    has_layer_scale: bool = False
    window: int = 0
    full_attention_blocks: tuple[int, ...] = ()
    unused_blocks: int = 0
    unused_parameters: int = 0
    projector: Literal["merger", "pooling", "pixel shuffle", "mlp"] = "mlp"
    has_projector_bias: bool = True
    feature_layers: int = 1
    deepstack_blocks: tuple[int, ...] = ()
    has_input_hook: bool = True
    has_bidirectional_tokens: bool = False

    @property
    def patch_features(self) -> int:
        """Input values of one patch."""
        return self.channels * self.patch_size**2

    @property
    def pixels_per_token(self) -> int:
        """Pixels that one token of the language model covers."""
        return self.patch_size**2 * self.merged_patches

    @property
    def has_fixed_resolution(self) -> bool:
        """Whether the processor resizes every image to one tile."""
        return self.tile_size > 0 and self.max_tiles == 1

    @property
    def default_pixels(self) -> int:
        """Pixels per image if a plan states none."""
        return self.tile_size**2 if self.has_fixed_resolution else _DEFAULT_PIXELS

    def count_tiles(self, pixels: int) -> int:
        """Return the tiles of an image. InternVL adds a thumbnail if there are several."""
        if not self.tile_size:
            return 1
        num_tiles = min(round(pixels / self.tile_size**2), self.max_tiles)
        return num_tiles + 1 if num_tiles > 1 else 1

    def count_tile_patches(self, pixels: int) -> int:
        """Return the patches in each tile of an image."""
        if self.tile_size:
            return (self.tile_size // self.patch_size) ** 2
        return max(pixels // self.pixels_per_token, 1) * self.merged_patches

    def count_tokens(self, pixels: int) -> int:
        """Return the tokens that an image takes in the language model's sequence."""
        tile_tokens = max(self.count_tile_patches(pixels) // self.merged_patches, 1)
        return self.count_tiles(pixels) * (tile_tokens + self.keeps_class_token)

    def count_window_keys(self, pixels: int) -> int:
        """Return the mean keys per query in a square image, whose last windows are cut off."""
        side = sqrt(self.count_tile_patches(pixels))
        num_whole, remainder = divmod(side, self.window)
        return round(((num_whole * self.window**2 + remainder**2) / side) ** 2)


@dataclass(frozen=True, slots=True)
class VisionInput:
    """The images of one sample, each of `pixels`, and the encoder that reads them."""

    encoder: VisionShape
    images: int
    pixels: int

    @property
    def tokens(self) -> int:
        """Image tokens in the language model's sequence."""
        return self.images * self.encoder.count_tokens(self.pixels)

    @property
    def tiles(self) -> int:
        """Sequences that the encoder reads."""
        return self.images * self.encoder.count_tiles(self.pixels)

    @property
    def patches(self) -> int:
        """Patches that the encoder reads."""
        return self.tiles * self.encoder.count_tile_patches(self.pixels)
