"""Optional settings that `training.library` cannot imply.

They depend on the year of the software or on launch flags. Each moved the prediction of
a published run by more than five percentage points.
"""

from __future__ import annotations

from collections.abc import Iterator

from rehearsal.simulator.planning.building import has_attention, stores_scores
from rehearsal.simulator.planning.link_profiles import profile_of
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.pricing.layers import attention_kernel
from rehearsal.topologies import catalogue
from rehearsal.topologies.kernel_rates import attention_kernels

_OF_NVIDIA = ("megatron", "nemo")
"""How the names of libraries begin that have Megatron's pipelines."""
_WHOLE = 3
"""The ZeRO stage that also shards parameters."""


def left_open_notes(plan: Plan) -> list[str]:
    """One note on the optional settings of the plan's library."""
    library = plan.training.library
    if library is None or plan.stage_times or plan.device_step:
        return []
    if not has_attention(plan.build_model()):
        return []
    found = [*_of_split(plan), *_of_year(plan)]
    return [f"optional settings, if your job uses them: {'; '.join(found)}"] * bool(found)


def _of_split(plan: Plan) -> Iterator[str]:
    """Flags with which Megatron is started for large runs."""
    mesh, library = plan.parallelism, str(plan.training.library)
    if not library.startswith(_OF_NVIDIA):
        return
    is_plain = library == "megatron-lm" and "zero" not in mesh.model_fields_set
    if is_plain and mesh.replicas > 1:
        yield 'training.library = "megatron-recipe" (distributed optimizer)'
    if not plan.model.fused_loss and "fused_loss" not in plan.model.model_fields_set:
        yield "model.fused_loss = true"
    blocks = len(plan.build_model().layers) - 2
    if "schedule" not in mesh.model_fields_set and 1 < mesh.pipeline < blocks:
        yield 'parallelism.schedule = "interleaved" with virtual_stages'


def _of_year(plan: Plan) -> Iterator[str]:
    """Software of other years than the library's defaults."""
    model, cluster = plan.build_model(), plan.cluster
    is_open = "profile" not in cluster.model_fields_set
    is_a100 = catalogue.device(cluster.device).profile == "a100"
    is_said = "attention" in plan.model.model_fields_set
    if stores_scores(model):
        if not is_said and "bf16" in catalogue.device(cluster.device).peak:
            yield 'model.attention = "flash" (most runs since 2023)'
    elif is_open and plan.training.attention_kernel is None:
        device = catalogue.device(cluster.device)
        used = attention_kernel(plan, device, profile_of(plan, device))
        if others := [each for each in attention_kernels(device) if each != used]:
            names = " or ".join(f'"{each}"' for each in others)
            yield f"training.attention_kernel = {names}"
    is_whole = plan.training.library == "deepspeed" and plan.parallelism.zero == _WHOLE
    if is_open and is_a100 and is_whole:
        yield 'cluster.profile = "deepspeed-2021" (ZeRO-3 as of 2021)'
