"""Find the catalogue GPU that Slurm, CUDA or a log names."""

from __future__ import annotations

import re

from rehearsal.simulator.interop.importing.plan_builder import PlanBuilder
from rehearsal.simulator.interop.importing.shell.expansion import abbreviate
from rehearsal.simulator.profiles.device_file import load_device
from rehearsal.topologies import catalogue
from rehearsal.topologies.catalogue import UnknownHardwareError

_BRAND_WORDS = {"nvidia", "tesla", "geforce", "quadro", "amd", "instinct", "gpu", "generation"}
_VARIANT = re.compile(r"sxm|pcie|nvl|(?<![a-z\d])(?:\d{2,3}(?=g|-|$)|\d(?=gb))")
_SMALLER_THAN_NAMESAKE = re.compile(r"\dg\.\d+gb|mig|laptop")
_MAX_WORDS = 8
_NAME_REWRITE_RULES = (
    (r"(?<=\d00)(?=\d\dgb?\b)", "-"),  # as in a10080gb
    (r"80gb hbm3", "sxm 80gb"),  # CUDA's name for the H100 SXM
    (r"^nvidia[ _-]h200$", "h200 sxm"),
    (r"^nvidia[ _-]h20$", "h20 96gb"),
    (r"h20[ _-]?3e", "h20 141gb"),
    (r"gh200[ _-](120|480)gb", "gh200 96gb"),  # CUDA gives the size of the CPU's memory
)
"""Substitutions that make a name state the variant that it stands for."""


def read_device_name(name: str, origin: str, builder: PlanBuilder) -> bool:
    """Set the plan's GPU from a name such as `a100_80gb`; return whether the catalogue has it.

    It is a guess if the name fits several devices, as `a100` does.

    Args:
        origin: The source of the name, such as "Slurm", for the plan's comment.
    """
    text = _rewrite_names(name)
    if _SMALLER_THAN_NAMESAKE.search(text):
        return False
    words = [word for word in re.findall(r"[a-z\d]+", text) if word not in _BRAND_WORDS]
    words = words[:_MAX_WORDS]
    for end in range(len(words), 0, -1):  # the longest prefix that names a device wins
        if device := _find_device(words[:end]):
            variants = _list_variants(device, _VARIANT.findall("-".join(words[1:])))
            chosen = _select_variant(device, variants)
            note = f"{origin} names {abbreviate(name)}"
            if len(variants) == 1:
                builder.set_default("cluster.device", chosen, note)
            else:
                builder.guess("cluster.device", chosen, f"{note}, which has several variants")
            return True
    return False


def find_mentioned_variant(device: str, text: str) -> str:
    """Return the variant of a GPU whose memory size follows its name in a text, or else `device`.

    >>> find_mentioned_variant("h20-sxm-96gb", "# 8 * H20-3e")
    'h20-sxm-141gb'
    """
    product = device.partition("-")[0]
    pattern = rf"(?<![a-z\d]){product}[ _(-]{{1,2}}(\d{{2,3}}) ?gb?\b"
    variants = _list_variants(device, re.findall(pattern, _rewrite_names(text)))
    return _select_variant(device, variants)


def _rewrite_names(text: str) -> str:
    text = text.lower()
    for pattern, replacement in _NAME_REWRITE_RULES:
        text = re.sub(pattern, replacement, text)
    return text


def _select_variant(device: str, variants: list[str]) -> str:
    return device if device in variants or not variants else variants[0]


def _find_device(words: list[str]) -> str | None:
    name = "-".join(words)
    for candidate in (name, f"rtx-{name}", f"gtx-{name}", name.removeprefix("rtx-")):
        try:
            return load_device(candidate).name
        except UnknownHardwareError:
            continue
    return None


def _list_variants(device: str, features: list[str]) -> list[str]:
    """Return the catalogue's variants of a GPU that have the given interfaces and memory sizes."""
    product = re.sub(r"-(sxm|pcie|nvl|\d+gb).*", "", device)
    variants = [
        name
        for name in catalogue.device_names()
        if re.fullmatch(rf"{re.escape(product)}(-(sxm|pcie|nvl|\d+gb).*)?", name)
    ]
    if len(variants) == 1:
        return variants
    matching = [name for name in variants if all(f"-{feature}" in name for feature in features)]
    return sorted(matching, key=lambda name: "sxm" not in name)


def drop_unsupported_attention(builder: PlanBuilder) -> None:
    """Replace FlashAttention on NVIDIA GPUs before Ampere, which cannot run it."""
    try:
        devices = [load_device(name) for name in builder.list_device_names()]
    except (UnknownHardwareError, ValueError):  # validation explains it
        return
    old_architectures = {"kepler", "maxwell", "pascal", "volta", "turing"}
    device = next((each for each in devices if each.architecture in old_architectures), None)
    if device is None:
        return
    reason = f"FlashAttention needs Ampere or later, and {device.name} is older"
    key = "training.attention_kernel"
    if key not in builder.user_keys and builder.values.get(key) in {"flash-2", "flash-3", "cudnn"}:
        builder.drop(key, reason)
    is_requested = builder.values.get("model.attention") == "flash"
    if is_requested and "model.attention" not in builder.user_keys:
        del builder.values["model.attention"]
        builder.guess("model.attention", "materialized", reason)
    elif builder.values.get("training.library") == "megatron-lm":
        builder.set_default("model.attention", "materialized", reason)
