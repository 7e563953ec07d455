"""`run` and `validate` refuse in Python the options that the command line refuses."""

import pytest

from rehearsal import PlanError, load_example, run, validate


@pytest.mark.parametrize("function", [run, validate])
@pytest.mark.parametrize(
    ("name", "value", "allowed"),
    [
        ("network", "emulate", "host, emulated"),
        ("compute", "sleep", "real, timed"),
        ("device", "gpu", "cpu, cuda"),
        ("backend", "mpi", "nccl, gloo"),
        ("steps", 0, "an integer from 1"),
        ("steps", 2.5, "an integer from 1"),
        ("timeout", -1, "seconds above 0"),
    ],
)
def test_a_bad_option_is_named_with_its_values_before_any_rank_starts(
    function, name, value, allowed
):
    with pytest.raises(PlanError, match=f"{name}: is {value!r}; allowed: {allowed}"):
        function(load_example("gpt-small-2cpu"), **{name: value})
