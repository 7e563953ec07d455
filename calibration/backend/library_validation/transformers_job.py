"""Run an exported Transformers training script, as it stands, under accelerate."""

from __future__ import annotations

import sys
from collections.abc import Callable
from importlib import import_module
from typing import Any
from unittest.mock import patch

import torch

from rehearsal.calibration.backend.library_validation.recording import (
    RecordedStep,
    call_after,
    record_step,
)
from rehearsal.calibration.backend.private_api.transformers_api import reset_accelerate
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan


def run_job(plan: ResolvedPlan, script: str) -> RecordedStep:
    """Run the script's `main`, and record one of its steps."""
    program: dict[str, Any] = {"__name__": "train"}
    exec(compile(script, "train.py", "exec"), program)  # noqa: S102 - our own export
    train_step = program["train_step"]
    masking = import_module("transformers.masking_utils")

    def train(end_step: Callable[[], None]) -> None:
        program["train_step"] = call_after(train_step, end_step)
        with (
            patch.object(sys, "argv", ["train.py", "--steps", str(sys.maxsize)]),
            patch.object(torch.cuda, "is_available", lambda: False),
            # Transformers takes fake tensors for a trace, and would always build a mask.
            patch.object(masking, "is_tracing", lambda *_: False),
        ):
            program["main"](program["JOB"])

    try:
        return record_step(plan, train)
    finally:
        reset_accelerate()
