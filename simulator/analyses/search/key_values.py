"""The context-parallel methods and the recomputed modules that a search tries."""

from __future__ import annotations

from rehearsal.models.selective_recompute import has_module
from rehearsal.simulator.analyses.search.layout import get_layout
from rehearsal.simulator.analyses.search.request import SearchRequest
from rehearsal.simulator.planning.model_builder import has_attention

_MODULE_SETS = (
    ("layernorm", "mla_up_proj", "moe_act"),  # no large GEMM and no collective
    ("layernorm", "mla_up_proj", "mlp", "moe"),
)


def candidate_context_methods(request: SearchRequest) -> list[str | None]:
    """Return the plan's CP method and one alternative, Ulysses or ring attention."""
    user_method = get_layout(request.plan).context_method
    if request.plan.parallelism.layers:  # per-layer overrides inherit the method
        return [user_method]
    return [user_method, "ring" if user_method == "ulysses" else "ulysses"]


def candidate_recompute_modules(request: SearchRequest) -> list[tuple[str, ...] | None]:
    """Return the values of `recompute_modules` to try; None is the default.

    The candidates are the plan's value, the modules that are cheap to recompute, and those plus the
    feed-forward block. A search that is not restricted to a library skips the last two, because it
    has per-operator recomputation modes instead.
    """
    model, user_modules = request.plan.build_model(), request.plan.parallelism.recompute_modules
    candidates: list[tuple[str, ...] | None] = (
        [user_modules] if user_modules or has_attention(model) else []
    )
    if not request.library or "recompute" in request.pinned or model.shape is None:
        return candidates
    attention_modules = ("core_attn",) * has_attention(model)
    module_sets = (
        [name for name in module_set if has_module(model, name)] for module_set in _MODULE_SETS
    )
    candidates += [(*attention_modules, *names) for names in module_sets if names]
    return list(dict.fromkeys(candidates))
