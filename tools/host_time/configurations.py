"""The combinations of library, model and wrappers whose host time is measured."""

from __future__ import annotations

import random
from itertools import product
from typing import NamedTuple

ZERO_3_LIBRARIES = {"zero3": "deepspeed", "zero3-0.20": "deepspeed-0.20"}
"""The library record of each variant of ZeRO-3."""
_CHOICES = {
    "library": ("transformers", "torchtitan"),
    "model": ("llama", "qwen2", "qwen3", "qwen3_moe"),
    "tensor": ("", "tp", "tp-plan", "sp"),
    "sharding": ("", "fsdp1", "fsdp2", "fsdp2-no-reshard", *ZERO_3_LIBRARIES),
    "checkpointing": ("", "reentrant", "non-reentrant", "selective"),
    "adapters": ("", "lora"),
    "compiler": ("", "compiled"),
}


class Configuration(NamedTuple):
    """A library's model and what wraps its blocks. An empty field means no such wrapper.

    Fields:
        tensor: `tp` is PyTorch's `parallelize_module`, `tp-plan` the TP of transformers, and `sp`
            torchtitan's TP with sequence parallelism.
    """

    library: str
    model: str
    tensor: str
    sharding: str
    checkpointing: str
    adapters: str
    compiler: str

    @classmethod
    def parse(cls, name: str) -> Configuration:
        """Return the configuration with a name such as `transformers llama fsdp2`."""
        words = name.split()
        fields = (next((w for w in words if w in choices), "") for choices in _CHOICES.values())
        configuration = cls(*fields)
        if configuration.name != name or not configuration.is_supported:
            raise ValueError(f"{name!r} is not a configuration that can be measured")
        return configuration

    @property
    def name(self) -> str:
        """The fields that are set, separated by spaces."""
        return " ".join(filter(None, self))

    @property
    def skips_wrappers_without_gradients(self) -> bool:
        """Whether inference runs on local tensors, or finds the parameters still gathered."""
        return self.tensor == "tp-plan" or self.sharding == "fsdp2-no-reshard"

    @property
    def is_supported(self) -> bool:
        """Whether the library offers this combination, and it runs on a fake process group."""
        is_moe = self.model == "qwen3_moe"
        has_fsdp2_or_none = self.sharding not in {"fsdp1", *ZERO_3_LIBRARIES}
        if self.compiler and self.tensor and self.checkpointing:
            return False  # AOTAutograd of torch 2.13 fails on them, at least with full recompute
        if not self.model or (is_moe and (self.tensor or self.adapters or self.compiler)):
            return False
        if self.library == "torchtitan":
            has_wrappers = self.tensor in {"", "sp"} and self.checkpointing != "reentrant"
            return (
                has_wrappers and has_fsdp2_or_none and not self.adapters and self.model != "qwen2"
            )
        if self.tensor == "sp" or self.checkpointing == "selective" or self.compiler:
            return False
        return bool(self.library) and (not self.tensor or (has_fsdp2_or_none and not self.adapters))


PLAIN = "transformers llama"
"""The block that relates the measuring CPU to a GPU's host."""
FITTED = (
    PLAIN,
    "transformers qwen3",
    "transformers qwen3_moe",
    "transformers llama tp",
    "transformers llama tp-plan",
    "transformers llama tp non-reentrant",
    "transformers llama tp fsdp2",
    "transformers llama fsdp1",
    "transformers llama fsdp1 lora",
    "transformers llama fsdp2",
    "transformers qwen2 fsdp2",
    "transformers llama fsdp2 lora",
    "transformers llama fsdp2-no-reshard",
    "transformers llama zero3",
    "transformers llama zero3 lora",
    "transformers llama zero3 reentrant",
    "transformers llama zero3-0.20",
    "transformers llama zero3-0.20 lora",
    "transformers llama zero3-0.20 reentrant",
    "transformers llama reentrant",
    "transformers llama non-reentrant",
    "transformers qwen3 non-reentrant",
    "transformers llama lora",
    "transformers llama non-reentrant lora",
    "torchtitan llama",
    "torchtitan qwen3_moe",
    "torchtitan llama sp",
    "torchtitan qwen3 sp",
    "torchtitan llama fsdp2",
    "torchtitan llama non-reentrant",
    "torchtitan llama selective",
    "torchtitan llama sp selective",
    "torchtitan llama sp fsdp2",
    "torchtitan llama compiled",
    "torchtitan llama sp compiled",
)
"""The configurations that the constants are fitted to."""


def draw_configurations(seed: int) -> tuple[str, ...]:
    """Draw the names of ten supported configurations that are not fitted."""
    configurations = map(Configuration._make, product(*_CHOICES.values()))
    names = [each.name for each in configurations if each.is_supported]
    generator = random.Random(seed)  # noqa: S311 - a reproducible draw
    return tuple(generator.sample([name for name in names if name not in FITTED], 10))


HELD_OUT = draw_configurations(seed=4)
"""The configurations that only test the constants. Draw new ones after a change of the model."""


class Stack(NamedTuple):
    """Linear layers under FSDP. The blocks are the units below the root, if any."""

    sharding: str
    num_blocks: int
    num_trained: int
    num_frozen: int

    @property
    def name(self) -> str:
        """The key of the measurement."""
        return "{} blocks={} trained={} frozen={}".format(*self)


_STACK_SIZES = (
    *((0, 16, 0), (0, 128, 0), (0, 512, 0), (0, 128, 128)),
    *((4, 512, 0), (12, 192, 0), (32, 64, 0), (12, 96, 96)),
)
STACKS = tuple(
    Stack(f"{fsdp}{variant}", *sizes)
    for fsdp, variant, sizes in product(("fsdp1", "fsdp2"), ("", "-no-reshard"), _STACK_SIZES)
)
"""The stacks that the constants are fitted to as well."""
