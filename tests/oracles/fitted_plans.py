"""Add fitted profiles and scheme functions to the plans of both generators.

The draws have their own random streams, so the plans without them stay those of their seeds.
"""

from random import Random
from typing import NamedTuple

from tests.oracles.base_plans import draw_keys
from tests.oracles.data_sheets import MACHINE_FILE
from tests.oracles.fitted_profiles import PROFILE_KEY, PROFILE_KINDS, get_profile
from tests.oracles.network_plans import generate_network_plan
from tests.oracles.plan_generator import generate_plan, is_valid_plan
from tests.samples import published_schemes, scheme_functions

PROFILE_PROBABILITY, FUNCTION_PROBABILITY = 0.5, 0.7
# Below a data sheet's, within most logs, within some, and far above all but Gloo's.
LATENCIES = ("0.5 us", "20 us", "20 us", "200 us", "2 ms")
BANDWIDTHS = ("5 Gbit/s", "50 Gbit/s")


class SchemeFunction(NamedTuple):
    """The built-in scheme with the same peers as a function.

    Fields:
        share: The least part of that scheme's bytes that the function sends.
        is_equal: Whether the function is that scheme.
    """

    built_in: dict
    share: float = 1.0
    is_equal: bool = False


_D_PSGD, _SGP = {"scheme": "gossip", "exchange": "d-psgd"}, {"scheme": "gossip", "exchange": "sgp"}
_LOCAL_SGD, _DILOCO = {"scheme": "local-sgd"}, {"scheme": "diloco"}
SCHEME_FUNCTIONS = {
    scheme_functions.d_psgd: SchemeFunction(_D_PSGD, is_equal=True),
    scheme_functions.sgp: SchemeFunction(_SGP, is_equal=True),
    scheme_functions.gradient_tracking: SchemeFunction(_D_PSGD),
    scheme_functions.compressed_gossip: SchemeFunction(_D_PSGD, 1 / 16),
    scheme_functions.relayed_slices: SchemeFunction(_D_PSGD, 1 / 15),
    published_schemes.choco_sgd: SchemeFunction(_D_PSGD, 0.1),
    scheme_functions.local_sgd: SchemeFunction(_LOCAL_SGD, is_equal=True),
    scheme_functions.diloco: SchemeFunction(_DILOCO, is_equal=True),
    scheme_functions.compressed_diloco: SchemeFunction(_DILOCO, 1 / 2),
    scheme_functions.streaming_diloco: SchemeFunction(_DILOCO),
}


def generate_fitted_plan(seed, profile=None):
    """Return what `generate_plan` does, with the named kind of profile or at times any."""
    plan, features = generate_plan(seed)
    rng = Random(f"profile {seed}")
    keys = draw_keys(rng, "cluster.network", 0.3, bandwidth=BANDWIDTHS)
    keys |= draw_keys(rng, "cluster.network", 0.7, latency=LATENCIES)
    if "cluster.network.link" not in plan:
        keys = {}
    plan, features = _with_profile(rng, plan, features, profile, keys)
    has_gpu_times = any(key.startswith(("device_step.", "stage_times.")) for key in plan)
    if "machine" not in features or has_gpu_times:
        return plan, features
    on_machine = plan | {"cluster.device": MACHINE_FILE, "training.precision": "fp32"}
    if is_valid_plan(on_machine):  # most features need a GPU
        return on_machine, features
    return plan, features


def generate_fitted_network_plan(seed, profile=None):
    """Return a plan of `generate_network_plan` and its kind, at times with a function."""
    plan, kind = generate_network_plan(seed)
    rng = Random(f"function {seed}")
    functions = [f for f, each in SCHEME_FUNCTIONS.items() if each.built_in["scheme"] == kind]
    if functions and rng.random() < FUNCTION_PROBABILITY:
        function = rng.choice(functions)
        plan = _with_function(plan, function)
        kind = function.__name__
    rng = Random(f"profile {seed}")
    keys = {"cluster.network.latency": rng.choice(LATENCIES)}
    plan, features = _with_profile(rng, plan, [kind], profile, keys)
    return plan, " with ".join(features)


def _with_function(plan, function):
    dropped = {f"synchronization.{key}" for key in ("exchange", "groups", "global_period")}
    plan = {key: value for key, value in plan.items() if key not in dropped}
    if function is scheme_functions.streaming_diloco:
        plan["synchronization.period"] = 4  # a step for each slice
    if function is scheme_functions.relayed_slices:
        plan["synchronization.neighbors"] = "ring"  # to which it always sends
    return plan | {"synchronization.scheme": function}


def _with_profile(rng, plan, features, name, keys):
    """Return a plan and its features with a profile and some keys, if that is drawn and valid."""
    if name is None and rng.random() >= PROFILE_PROBABILITY:
        return plan, features
    name = name or rng.choice(list(PROFILE_KINDS))
    fitted = plan | keys | {PROFILE_KEY: get_profile(name)}
    if not is_valid_plan(fitted):
        return plan, features
    return fitted, [*features, name]
