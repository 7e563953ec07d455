"""Pin what libraries and defaults choose, so that two plans differ in hardware only."""

from tests.oracles.simulator_access import is_collective

LAYOUT_SECTIONS = ("model", "batch", "parallelism", "training", "synchronization", "rollout")


def with_fixed_layout(case):
    """Return a case whose micro-batch size, schedule and generators stay on any hardware."""
    if is_collective(case.plan):
        return case
    keys = {}
    if "batch.micro" not in case.plan:
        keys = _differing_keys(case.settings, case.loaded)
        keys["batch.micro"] = case.settings.batch.micro
    if case.plan.get("parallelism.schedule") == "zb-auto":
        keys["parallelism.schedule"] = "zb-h1"
    if case.result.rollout and "rollout.tensor" not in case.plan:
        keys["rollout.tensor"] = case.json["rollout"]["generators"]["tensor"]
    if not keys:
        return case
    fixed = case.with_overrides(keys)
    fixed.exceptions = case.exceptions
    return fixed


def on_other_hardware(case, keys):
    """Return a case with other cluster keys, and all the choices that were made for the first."""
    if not keys:
        return case
    other = case.with_overrides(keys)
    if is_collective(case.plan):
        return other
    # Libraries choose when a plan is loaded, and what is left is chosen to fit in memory.
    for stage in ("loaded", "settings"):
        if choices := _differing_keys(case.settings, getattr(other, stage)):
            other = other.with_overrides(choices)
    return other


def _differing_keys(wanted, other):
    """Return the dotted keys and values that would give one loaded plan the layout of another."""
    keys = {}
    for section in LAYOUT_SECTIONS:
        if getattr(wanted, section) != getattr(other, section):
            values, others = (
                getattr(plan, section).model_dump(by_alias=True, mode="json")
                for plan in (wanted, other)
            )
            keys |= {f"{section}.{key}": v for key, v in values.items() if v != others[key]}
    return keys
