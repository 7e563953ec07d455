"""One rank of several exported scripts, which share a process so that it imports torch once.

Each repeats one batch, so its loss must fall. The first then runs again as a program.
"""

import argparse
import json
import os
import runpy
from pathlib import Path
from types import SimpleNamespace

import torch
from accelerate.state import AcceleratorState, GradientState


def train(name):
    script = SimpleNamespace(**runpy.run_path(f"{name}.py"))
    job = script.JOB
    if job["optimizer"]:
        job["optimizer"]["lr"] = 0.01
    torch.manual_seed(0)  # as the script's `main` does
    accelerator = script.create_accelerator(job)
    model, optimizer = script.prepare(job, accelerator, script.build_model(job))
    batches = script.make_batches(job, accelerator)
    losses = [
        script.train_step(job, accelerator, model, optimizer, batches).item()
        for _ in range(job["steps"])
    ]
    checksum = (
        None if job["fsdp"] or job["mesh"] else sum(p.sum().item() for p in model.parameters())
    )
    AcceleratorState._reset_state(reset_partial_state=True)
    GradientState._reset_state()
    for variable in ("ACCELERATE_USE_FSDP", "ACCELERATE_USE_DEEPSPEED"):
        os.environ.pop(variable, None)
    return {"losses": losses, "checksum": checksum}


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument(
        "names", metavar="NAME", nargs="+", help="a script in the current folder, without .py"
    )
    options = parser.parse_args()
    names = options.names
    results = {name: train(name) for name in names}
    Path(f"rank{os.environ['RANK']}.json").write_text(json.dumps(results))
    runpy.run_path(f"{names[0]}.py", run_name="__main__")
