"""Add a file with renamed copies of all library records, and print the answers of both as JSON.

Each line of the input names a job and a library, as in `moe nemo`, and gets one line of output.
"""

import argparse
import gc
import json
import sys
from importlib import import_module
from pathlib import Path
from tempfile import TemporaryDirectory

import rehearsal
from rehearsal.simulator.planning.libraries import families

# A copy's name is the original's in hexadecimal, so that no prefix of it matches either.
NEW_FAMILY = """
from dataclasses import replace
from importlib import import_module
from pkgutil import iter_modules

from rehearsal.simulator.planning.libraries import families

LIBRARIES = [
    replace(library, name=library.name.encode().hex())
    for module in iter_modules(families.__path__)
    if module.name != "copies"
    for library in import_module(f"{families.__name__}.{module.name}").LIBRARIES
]
"""
MODELS = {
    "dense": {"name": "llama3-8b", "layers": 2},
    "lora": {"name": "llama3-8b", "layers": 2, "lora_rank": 16},
    "moe": {"name": "mixtral-8x7b", "layers": 1},
}


def make_plan(model, library):
    return rehearsal.Plan.from_mapping(
        {
            "model": model | {"sequence_length": 2048},
            "batch": {"global": 4, "micro": 1},
            "training": {"library": library},
            "cluster": {"device": "h100", "gpus_per_node": 2},
        }
    )


def answer_questions(model, library):
    plan = make_plan(model, library)
    too_large = plan.replace({"batch.global": 2048, "batch.micro": 1024})
    oom = rehearsal.simulate(too_large).to_json()
    return {
        "prediction": rehearsal.simulate(plan).to_json() | {"provenance": None},
        "oom": {key: oom[key] for key in ("fits", "remedies")},
        "winner": rehearsal.search(plan, fresh=True).best.dump(),
    }


def answer_under_both_names(model, library):
    copy = library.encode().hex()
    text = json.dumps([answer_questions(model, name) for name in (library, copy)])
    return text.replace(copy, library)


if __name__ == "__main__":
    argparse.ArgumentParser(description=__doc__).parse_args()
    gc.set_threshold(200_000, 50, 50)  # as in the CLI
    with TemporaryDirectory() as folder:
        Path(folder, "copies.py").write_text(NEW_FAMILY)
        families.__path__.append(folder)
        import_module("rehearsal.simulator.planning.libraries.registry")
    for line in sys.stdin:
        job, library = line.split()
        sys.stdout.write(answer_under_both_names(MODELS[job], library) + "\n")
        sys.stdout.flush()
