"""Optional settings that `training.library` cannot imply.

They depend on the year of the software or on launch flags. Each moved the prediction of
a published run by more than five percentage points.
"""

from __future__ import annotations

from collections.abc import Iterator

from rehearsal.simulator.planning.model_builder import has_attention, materializes_attention_scores
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.profile_selection import select_profile
from rehearsal.simulator.pricing.profile_layers import resolve_attention_kernel
from rehearsal.topologies import catalogue
from rehearsal.topologies.kernel_rates import attention_kernels

_MEGATRON_LIBRARY_PREFIXES = ("megatron", "nemo")
"""How the names of libraries begin that have Megatron's pipelines."""
_FULLY_SHARDED_STAGE = 3
"""The ZeRO stage that also shards parameters."""


def optional_setting_notes(plan: Plan) -> list[str]:
    """Return one note on optional settings that `training.library` cannot imply.

    They depend on the software's release year or on launch flags. Each one moved the prediction of
    a published run by more than five percentage points.
    """
    library = plan.training.library
    if library is None or plan.stage_times or plan.device_step:
        return []
    if not has_attention(plan.build_model()):
        return []
    suggestions = [*_iter_megatron_flags(plan), *_iter_release_settings(plan)]
    return [f"optional settings, if your job uses them: {'; '.join(suggestions)}"] * bool(
        suggestions
    )


def _iter_megatron_flags(plan: Plan) -> Iterator[str]:
    """Yield the flags that large Megatron runs commonly use."""
    parallelism, library = plan.parallelism, str(plan.training.library)
    if not library.startswith(_MEGATRON_LIBRARY_PREFIXES):
        return
    has_default_optimizer = library == "megatron-lm" and "zero" not in parallelism.model_fields_set
    if has_default_optimizer and parallelism.num_replicas > 1:
        yield 'training.library = "megatron-recipe" (distributed optimizer)'
    if not plan.model.fused_loss and "fused_loss" not in plan.model.model_fields_set:
        yield "model.fused_loss = true"
    num_blocks = len(plan.build_model().layers) - 2
    if "schedule" not in parallelism.model_fields_set and 1 < parallelism.pipeline < num_blocks:
        yield 'parallelism.schedule = "interleaved" with virtual_stages'


def _iter_release_settings(plan: Plan) -> Iterator[str]:
    """Yield settings for software releases other than the library's default."""
    model, cluster = plan.build_model(), plan.cluster
    has_default_profile = "profile" not in cluster.model_fields_set
    is_a100 = catalogue.get_device(cluster.device).profile == "a100"
    is_attention_set = "attention" in plan.model.model_fields_set
    if materializes_attention_scores(model):
        if not is_attention_set and "bf16" in catalogue.get_device(cluster.device).peak:
            yield 'model.attention = "flash" (most runs since 2023)'
    elif has_default_profile and plan.training.attention_kernel is None:
        device = catalogue.get_device(cluster.device)
        default_kernel = resolve_attention_kernel(plan, device, select_profile(plan, device))
        if other_kernels := [
            kernel for kernel in attention_kernels(device) if kernel != default_kernel
        ]:
            names = " or ".join(f'"{kernel}"' for kernel in other_kernels)
            yield f"training.attention_kernel = {names}"
    is_deepspeed_zero3 = (
        plan.training.library == "deepspeed" and plan.parallelism.zero == _FULLY_SHARDED_STAGE
    )
    if has_default_profile and is_a100 and is_deepspeed_zero3:
        yield 'cluster.profile = "deepspeed-2021" (ZeRO-3 as of 2021)'
