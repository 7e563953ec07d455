"""Train the user's own module in the process group that exists, as `simulate run --module` does."""

from __future__ import annotations

import tomllib

import torch.distributed as dist

from rehearsal.calibration.backend.communication.process_groups import ProcessGroups, required_axes
from rehearsal.calibration.backend.plan_support.plan_checks import check_module_support
from rehearsal.calibration.backend.training.module_trainer import ModuleTrainer
from rehearsal.calibration.backend.training.training_task import build_task
from rehearsal.calibration.devices import get_device
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.prediction.resolve import resolve_plan
from rehearsal.simulator.prediction.step.job import build_job


def train(plan_text: str, module: str, device: str, num_steps: int) -> None:
    """Train the module of `FILE.py:FUNCTION` under the plan, which is given as TOML."""
    plan = resolve_plan(Plan.from_mapping(tomllib.loads(plan_text)))
    check_module_support(plan, module)
    groups = ProcessGroups(plan.parallelism.parallel_dims, dist.get_rank(), device)
    groups.create_groups(required_axes(plan.parallelism))
    trainer = ModuleTrainer(build_task(build_job(plan), device=device), module, groups)
    with get_device(device).tf32(enabled=plan.training.precision == "tf32"):
        for step in range(num_steps):
            trainer.prepare_step(step)()
