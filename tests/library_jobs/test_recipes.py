"""Public QLoRA recipes agree with the mock GPU. `measure_job` gave each result.

The plans are model-written from the sources that they name. Their misses have since corrected the
model, so these bounds are a fit, and guard against regressions.
"""

import json
from functools import cache
from pathlib import Path

import pytest

from rehearsal import simulate

FOLDER = Path(__file__).with_name("recipes")
MEASURED = json.loads((FOLDER / "measured.json").read_text("utf-8"))
OVERESTIMATED = {
    "experts4bit-llama3.1-8b-fsdp2": "TRL computes the loss of an offloaded head on the host",
    "peft-llama2-70b-fsdp1": "the mock runs transformers 5, whose checkpoints keep less alive",
    "philschmid-llama3-70b-fsdp1": "the same",
}


@cache
def predict(name):
    return simulate(FOLDER / f"{name}.toml", engine="analytical")


def test_every_recipe_is_measured():
    assert sorted(MEASURED) == sorted(path.stem for path in FOLDER.glob("*.toml"))


@pytest.mark.parametrize("name", MEASURED)
def test_verdict_does_not_contradict_the_run(name):
    is_oom = MEASURED[name]["oom_step"] is not None

    assert predict(name).fits != ("yes" if is_oom else "no")


@pytest.mark.parametrize("name", [name for name in MEASURED if name not in OVERESTIMATED])
def test_peaks_are_those_of_the_library(name):
    memory = predict(name).memory

    assert memory.allocated == pytest.approx(MEASURED[name]["allocated_bytes"], rel=0.05)
    assert memory.reserved == pytest.approx(MEASURED[name]["reserved_bytes"], rel=0.15)


@pytest.mark.parametrize("name", OVERESTIMATED)
def test_known_misses_are_on_the_safe_side(name):
    ratio = predict(name).memory.reserved / MEASURED[name]["reserved_bytes"]

    assert 1 < ratio < 1.3
