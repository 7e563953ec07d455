"""Laws of both oracles: times are not negative, and a stated latency counts once.

Each law takes a `PlanCase` and yields a message for each violation.
"""

import math

from tests.oracles.fitted_profiles import list_benchmarks
from tests.oracles.plan_case import RTOL, differ
from tests.oracles.simulator_access import is_benchmark

LATENCY_KEY = "cluster.network.latency"
INCLUDED_LATENCY = "20 us"  # shorter than any log's all-reduce, and than a send


def no_time_is_negative(case):
    """Check every time of the report, and every op of a step, for its sign and for being finite."""
    times = list(_iter_times(case.json))
    if not is_benchmark(case.plan):
        for span in case.result.timeline.spans:
            name = f"{span.op.name} on rank {span.rank}"
            times.append((name, span.end - span.start))
            times.append((f"compute of {name}", span.compute))
            times.append((f"communication of {name}", span.communication))
    for name, time in times:
        if not -RTOL * case.time <= time < math.inf:  # differences of times are rounded
            yield f"{name} is {time} s"
            return


def _iter_times(value, path="", is_time=False):
    """Yield the path and the value of each number below a key that ends in the unit `_s`."""
    if isinstance(value, dict):
        for key, item in value.items():
            has_unit = str(key).endswith("_s") and not str(key).endswith("_per_s")
            yield from _iter_times(item, f"{path}.{key}", is_time or has_unit)
    elif isinstance(value, list | tuple):
        for index, item in enumerate(value):
            yield from _iter_times(item, f"{path}[{index}]", is_time)
    elif is_time and isinstance(value, int | float):
        yield path, value


def includes_a_latency(plan):
    """Return whether a plan's network has the fit of small messages, with no latency stated."""
    if plan["cluster.nodes"] == 1:
        return False
    benchmarks = list_benchmarks(plan)
    return any("shortest_time" in each and "latency" not in each for each in benchmarks)


def included_latency_changes_nothing(case):
    """Check that a latency which the profile's benchmark has measured does not count again."""
    if not includes_a_latency(case.plan):
        return
    stated, unstated = (case.with_overrides({LATENCY_KEY: x}) for x in (INCLUDED_LATENCY, None))
    if differ(stated.time, unstated.time):
        yield f"{unstated.time:.6g} s, but {stated.time:.6g} s with {INCLUDED_LATENCY} stated"
