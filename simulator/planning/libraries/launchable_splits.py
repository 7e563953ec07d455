"""Which uneven splits of the layers and of the batch a plan's library and tool can launch."""

from __future__ import annotations

from rehearsal.simulator.planning.libraries.registry import resolve_library
from rehearsal.simulator.planning.plan import Plan

_STAGE_BALANCE = "parallelism.balance"
_BATCH_BALANCE = "batch.balance"


def list_launchable_balances(plan: Plan) -> tuple[str, ...]:
    """Return the balance keys that the plan's library and tool can launch with the value "time".

    A plan without a library gets both, because Rehearsal's own backend runs both. The answer can
    depend on the pipeline size, where a tool has options only for some stages. Whether a balance
    is valid for the plan's layout is left to the rules of plans.
    """
    training = plan.training
    if training.library is None:
        return (_STAGE_BALANCE, _BATCH_BALANCE)
    library = resolve_library(training.library, training.tool)
    keys = []
    if "balance" in library.support.features:
        layout = plan.parallelism.model_copy(update={"balance": "time", "stages": None})
        balanced_plan = plan.model_copy(update={"parallelism": layout})
        if library.support.allows(balanced_plan, ("balance", "stages")):
            keys.append(_STAGE_BALANCE)
    if library.allows_uneven_batches:
        keys.append(_BATCH_BALANCE)
    return tuple(keys)
