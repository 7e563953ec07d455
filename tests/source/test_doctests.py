"""Every doctest passes. The modules that have one are found by their text, so none is forgotten."""

import doctest
import re
from importlib import import_module
from pathlib import Path

import pytest

from rehearsal import Plan, simulate
from tests.paths import ROOT

SOURCE_PACKAGES = ("simulator", "models", "topologies", "calibration")
OTHER_PACKAGES = ("benchmarks", "notebooks", "tests", "tools")
REAL_RUNS = ("validate_in_library(",)  # it starts ranks, which the backend's tests do
MEGATRON_SCRIPT = """
torchrun --nproc_per_node 8 pretrain_gpt.py --num-layers 4 --hidden-size 512 \\
  --num-attention-heads 8 --seq-length 512 --micro-batch-size 1 --global-batch-size 32 --bf16
"""
PROMPT = re.compile(rb"^ *>>> ", re.MULTILINE)


def find_modules_with_doctests():
    """Return the import name of each module whose text has a prompt."""
    paths = sorted(ROOT.glob("rehearsal/*.py")) + sorted(ROOT.glob("rehearsal/parsing/*.py"))
    for package in (*SOURCE_PACKAGES, *OTHER_PACKAGES):
        paths += sorted((ROOT / package).rglob("*.py"))
    names = []
    for path in paths:
        if not PROMPT.search(path.read_bytes()):
            continue
        parts = path.relative_to(ROOT).with_suffix("").parts
        if parts[0] in SOURCE_PACKAGES:
            parts = ("rehearsal", *parts)
        names.append(".".join(parts).removesuffix(".__init__"))
    return names


MODULES = find_modules_with_doctests()


def list_examples(module):
    return [example for test in doctest.DocTestFinder().find(module) for example in test.examples]


@pytest.fixture
def readers_names(tmp_path, monkeypatch):
    """Write the files that the API's examples assume, and return the names that they assume."""
    monkeypatch.chdir(tmp_path)
    plan = Plan(
        model="gpt2", global_=64, micro=2, library="deepspeed", device="h100", gpus_per_node=2
    )
    plan.save("plan.toml")
    Path("pretrain.sh").write_text(MEGATRON_SCRIPT)
    return {"plan": plan, "Path": Path, "simulate": simulate}


@pytest.mark.parametrize("name", MODULES)
def test_doctests_pass(name, readers_names):
    module = import_module(name)
    examples = list_examples(module)
    # The finder misses some docstrings, such as those of nested functions.
    assert len(examples) == len(PROMPT.findall(Path(module.__file__).read_bytes()))
    assert doctest.testmod(module).failed == 0
    # An example with SKIP shows a call without its long output. It must still run.
    names = vars(module) | readers_names
    for example in examples:
        if example.options.get(doctest.SKIP) and not example.source.startswith(REAL_RUNS):
            exec(example.source, names)
