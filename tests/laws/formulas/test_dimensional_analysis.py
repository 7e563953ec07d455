"""Every formula is dimensionally consistent under a change of units.

The annotations give the units of arguments, results and module constants. Base units are rescaled
by random powers of two, which is exact in floating point: 1 s may become 0.25, and 1 B/s then
becomes 4. The result must rescale by its own unit. Wrong constant factors go undetected here; the
golden tables catch those.
"""

import importlib
import inspect
import pkgutil
import sys
from dataclasses import fields, is_dataclass
from typing import Literal, get_args, get_origin, get_type_hints

import pytest
from hypothesis import Phase, given, settings
from hypothesis import strategies as st

import rehearsal.simulator.formulas
from rehearsal.simulator.timing import op_timing
from rehearsal.units import Bytes, BytesPerSecond, Seconds
from tests.samples.small_plans import get_unit, rescale_quantities

# NumPy wrappers, which have no units.
ELEMENTWISE = "rehearsal.simulator.formulas.scalar_or_array"


def cost_functions():
    """Return every public function of simulator/formulas."""
    package = rehearsal.simulator.formulas
    names = [
        module_info.name
        for module_info in pkgutil.iter_modules(package.__path__, "rehearsal.simulator.formulas.")
    ]
    modules = [importlib.import_module(name) for name in names if name != ELEMENTWISE]
    return [
        function
        for module in modules
        for name, function in inspect.getmembers(module, inspect.isfunction)
        if not name.startswith("_") and function.__module__ == module.__name__
    ]


TIMING_FUNCTIONS = [
    op_timing.kernel_timing,
    op_timing.message_timing,
    op_timing.OpTiming.followed_by,
    op_timing.OpTiming.overlapped_with,
    op_timing.OpTiming.repeat,
]
FORMULAS = [*cost_functions(), *TIMING_FUNCTIONS]

QUANTITY_STRATEGY = st.integers(1, 1 << 20).map(float)
COUNT_STRATEGY = st.integers(1, 4096)


def strategy_for_annotation(hint):
    """Return a Hypothesis strategy of positive values for an annotation."""
    unit = get_unit(hint)
    if unit == "1":
        return COUNT_STRATEGY
    if unit is not None:
        return QUANTITY_STRATEGY
    if get_origin(hint) is Literal:
        return st.sampled_from(get_args(hint))
    if get_origin(hint) is tuple:  # of dimensionless numbers
        return st.lists(st.integers(1, 8), min_size=1, max_size=3).map(tuple)
    if hint in {int, bool, str}:
        return {int: COUNT_STRATEGY, bool: st.booleans(), str: st.just("")}[hint]
    if is_dataclass(hint):
        field_hints = get_type_hints(hint, include_extras=True)
        return st.builds(
            hint,
            **{
                field.name: strategy_for_annotation(field_hints[field.name])
                for field in fields(hint)
            },
        )
    raise TypeError(f"{hint} has no unit; annotate it, as in rehearsal/units.py")


def get_unit_hints(function):
    """Return the annotations of a function's arguments, `self` and result.

    Optional arguments are unwrapped.
    """
    names = inspect.signature(function).parameters
    hints = {
        name: get_args(hint)[0] if type(None) in get_args(hint) else hint
        for name, hint in get_type_hints(function, include_extras=True).items()
    }
    if "self" in names:
        hints["self"] = op_timing.OpTiming
    missing = [name for name in (*names, "return") if name not in hints]
    if missing:
        raise TypeError(f"{function.__name__}: {missing} have no annotation")
    return hints


def unit_scale_factors():
    factors = st.integers(-20, 20).map(lambda power: 2.0**power)
    return st.fixed_dictionaries({"s": factors, "B": factors, "FLOP": factors})


def is_homogeneous(function, arguments, factors):
    hints = get_unit_hints(function)
    rescaled_arguments = {
        name: rescale_quantities(value, hints[name], factors) for name, value in arguments.items()
    }
    result = function(**arguments)
    with pytest.MonkeyPatch.context() as patch:
        # Also rescale the module's constants that have a unit.
        module = sys.modules[function.__module__]
        for name, hint in get_type_hints(module, include_extras=True).items():
            value = rescale_quantities(getattr(module, name), hint, factors)
            patch.setattr(module, name, value)
        rescaled_result = function(**rescaled_arguments)
    expected = rescale_quantities(result, hints["return"], factors)
    return _to_floats(rescaled_result) == pytest.approx(_to_floats(expected), rel=1e-9, abs=0)


def _to_floats(value):
    if is_dataclass(value):
        return [float(getattr(value, field.name)) for field in fields(value)]
    return [float(value)]


def assert_homogeneous(function, phases=tuple(Phase)):
    """Raise AssertionError with a counterexample, if there is one."""
    hints = get_unit_hints(function)
    arguments = {
        name: strategy_for_annotation(hint) for name, hint in hints.items() if name != "return"
    }
    strategy_for_annotation(hints["return"])  # the result must have a unit too

    @given(st.fixed_dictionaries(arguments), unit_scale_factors())
    @settings(derandomize=True, deadline=None, max_examples=40, database=None, phases=phases)
    def check_example(example, factors):
        assert is_homogeneous(function, example, factors)

    check_example()


@pytest.mark.parametrize("function", FORMULAS, ids=lambda f: f.__qualname__)
def test_every_formula_is_dimensionally_consistent(function):
    assert_homogeneous(function)


def test_formula_discovery_finds_known_cost_functions():
    names = {function.__name__ for function in FORMULAS}
    assert {"ring_all_reduce", "best_gemm_time", "followed_by"} <= names


def multiplies_size_by_bandwidth(size: Bytes, bandwidth: BytesPerSecond) -> Seconds:
    return size * bandwidth


def adds_a_unitless_constant(size: Bytes, bandwidth: BytesPerSecond) -> Seconds:
    return size / bandwidth + 1e-6


def adds_bytes_to_seconds(size: Bytes, latency: Seconds) -> Seconds:
    return latency + size


@pytest.mark.parametrize(
    "formula", [multiplies_size_by_bandwidth, adds_a_unitless_constant, adds_bytes_to_seconds]
)
def test_dimension_check_fails_for_formulas_with_inconsistent_units(formula):
    with pytest.raises(AssertionError):
        assert_homogeneous(formula, [Phase.generate])  # shrinking takes seconds


def unitless_argument(size: float) -> Seconds:
    return size


def unitless_result(size: Bytes) -> float:
    return size


def without_annotations(size):
    return size


@pytest.mark.parametrize("formula", [unitless_argument, unitless_result, without_annotations])
def test_formulas_without_units_are_rejected(formula):
    with pytest.raises(TypeError):
        assert_homogeneous(formula)
