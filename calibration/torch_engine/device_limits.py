"""What cannot run on a given device and backend, whatever the hardware."""

from __future__ import annotations

from rehearsal.calibration.torch_engine.errors import UnrunnableError
from rehearsal.calibration.torch_engine.processes.gpus import Backend
from rehearsal.calibration.torch_engine.task import TrainingTask
from rehearsal.simulator.planning.layer_settings import resolve_layer_settings
from rehearsal.simulator.planning.plan import Plan


def check_device_support(task: TrainingTask, global_plan: Plan, backend: Backend | None) -> None:
    """Raise `UnrunnableError` if the device or the backend cannot run the plan."""
    if task.device == "cpu":
        if backend == "nccl":
            raise UnrunnableError("--backend nccl requires --device cuda")
        return
    if global_plan.synchronization.has_threads:
        raise UnrunnableError(
            f"the threads of {global_plan.synchronization.scheme} share their weights in"
            " host memory, so they cannot run on GPUs; use --device cpu"
        )
    if backend == "gloo" and (p2p_feature := find_p2p_feature(task, global_plan)):
        raise UnrunnableError(
            f"Gloo cannot send or receive GPU tensors, which {p2p_feature} does; use NCCL"
            " with one GPU per rank, or --device cpu"
        )


def find_p2p_feature(task: TrainingTask, global_plan: Plan) -> str:
    """Name a feature that sends GPU tensors point to point; empty if there is none."""
    parallelism, sync = task.plan.parallelism, global_plan.synchronization
    per_layer_settings = (
        resolve_layer_settings(parallelism, layer) for layer in task.plan.build_model().layers
    )
    features = {
        "pipeline parallelism": parallelism.pipeline > 1,
        "ring attention": any(
            settings.cp_size > 1 and settings.context_method == "ring"
            for settings in per_layer_settings
        ),
        "gossip": sync.scheme == "gossip" and not sync.exchanges_in_background,
        "an all-reduce on a topology graph": bool(task.all_reduce_specs),
    }
    return next((name for name, is_used in features.items() if is_used), "")
