"""The optional packages whose kernels a prediction assumes, although no plan key names them.

Transformers installs none of them. If one is missing, it runs PyTorch code instead, which is not
modelled. Megatron-Core raises an error.

Sources: `use_kernel_func_from_hub_with_fallback` in the models of transformers 5.27, and the
imports of `ssm/` in Megatron-Core 0.21.
"""

from __future__ import annotations

from typing import NamedTuple

from rehearsal.models.attention_layers.state_space_scan import (
    ChunkedScanShape,
    MixerShape,
    ShortConvShape,
)
from rehearsal.models.model import Model
from rehearsal.simulator.planning.model_setup.model_customization import runs_transformers
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.profiles.device_file import load_device


class KernelPackage(NamedTuple):
    """A package on PyPI, the module that it provides, and the command that installs it."""

    name: str
    module: str
    remedy: str


_LINEAR_ATTENTION = KernelPackage(
    "flash-linear-attention", "fla", "pip install flash-linear-attention"
)
_MAMBA = KernelPackage("mamba-ssm", "mamba_ssm", "pip install --no-build-isolation mamba-ssm")
_CONVOLUTION = KernelPackage(
    "causal-conv1d", "causal_conv1d", "pip install --no-build-isolation causal-conv1d"
)


def list_kernel_packages(plan: Plan, model: Model) -> tuple[KernelPackage, ...]:
    """Return the packages that a plan's linear-attention, Mamba and convolution layers need."""
    shape = model.shape
    if shape is None:
        return ()
    is_transformers = runs_transformers(plan.model, plan.training)
    packages: list[KernelPackage] = []
    for mixer in shape.mixers:
        packages += _list_mixer_packages(mixer, is_transformers=is_transformers)
    if not packages:
        return ()
    device = load_device(plan.cluster.device)
    if device.is_cpu or device.has_compiler:  # the packages have only GPU kernels
        return ()
    return tuple(dict.fromkeys(packages))


def _list_mixer_packages(mixer: MixerShape, *, is_transformers: bool) -> list[KernelPackage]:
    if isinstance(mixer, ShortConvShape):
        return [_CONVOLUTION]
    if not isinstance(mixer, ChunkedScanShape) or mixer.rule == "decay":
        return [_MAMBA, _CONVOLUTION]
    # Other libraries call the convolution that flash-linear-attention brings.
    return [_LINEAR_ATTENTION, _CONVOLUTION] if is_transformers else [_LINEAR_ATTENTION]
