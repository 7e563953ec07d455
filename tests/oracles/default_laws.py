"""In a plan with a library, stating the value that a key has anyway changes nothing.

Without a library, a stated `batch.micro` ends the automatic choice of ZeRO, as documented.
"""

from contextlib import suppress
from random import Random

from pydantic import BaseModel

from rehearsal import PlanError
from tests.oracles.data_sheets import LINE_RATE_GBITS

NETWORK = "cluster.network"
NUM_DRAWN_KEYS = 3


def iter_unstated(section, prefix=""):
    """Yield each key that a table or a table within it leaves out, with its value."""
    for name, value in section:
        if isinstance(value, BaseModel):
            yield from iter_unstated(value, f"{prefix}{name}.")
        elif prefix and name not in section.model_fields_set and value not in (None, ()):
            yield f"{prefix}{name}", list(value) if isinstance(value, tuple) else value


def list_defaults(case):
    """Return the values of the keys that a plan leaves out, and the rate of its link."""
    defaults = {k: v for k, v in iter_unstated(case.settings) if not isinstance(v, float)}
    if network := case.settings.cluster.network:
        defaults[f"{NETWORK}.link"] = network.link
        if network.bandwidth is None and network.link in LINE_RATE_GBITS:
            defaults[f"{NETWORK}.bandwidth"] = f"{LINE_RATE_GBITS[network.link]} Gbit/s"
    if any(straggler.device for straggler in case.settings.cluster.stragglers):
        defaults.pop("cluster.fabric", None)  # each kind of node has its own default
    return {key: value for key, value in defaults.items() if key not in case.plan}


def iter_changes(case, keys, defaults):
    """Describe each key whose stated default moves the step time or the peak memory."""
    for key in keys:
        with suppress(PlanError):  # the key does not apply to this plan
            stated = case.with_overrides({key: defaults[key]}).result
            for name in ("step_time_s", "memory_peak_bytes"):
                before, after = getattr(case.result, name), getattr(stated, name)
                if before != after:
                    yield f"{name} is {before:.6g}, but {after:.6g} with {key} = {defaults[key]}"


def choose_default_laws(plan, seed):
    """Return the law if it applies. It tries one key of the NICs, and a few others."""

    def stated_default_changes_nothing(case):
        rng = Random(f"{seed} defaults")
        dropped = rng.choice([("nics_per_node",), ("nics_per_node", "link")])
        case = case.with_overrides({f"{NETWORK}.{name}": None for name in dropped})
        defaults = list_defaults(case)
        nic_keys = [f"{NETWORK}.{name}" for name in (*dropped, "bandwidth")]
        nic_keys = [key for key in nic_keys if key in defaults]
        keys = rng.sample(nic_keys, min(len(nic_keys), 1))
        return iter_changes(case, keys + rng.sample([*defaults], NUM_DRAWN_KEYS), defaults)

    has_library = "training.library" in plan or "training.tool" in plan
    return [stated_default_changes_nothing] * has_library
