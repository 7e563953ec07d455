"""Import a job whose process drives several GPUs. With a device map, that is a naive pipeline.

Source: axolotl-ai-cloud/axolotl @067b021c, `choose_device` and `_set_device_map_config`;
modelscope/ms-swift @3602360a; transformers 5.27, `trainer.py`, for DataParallel.
"""

from __future__ import annotations

from rehearsal.simulator.interop.importing.cluster_inference import ClusterSize
from rehearsal.simulator.interop.importing.launch_command import LaunchCommand, count_visible_gpus
from rehearsal.simulator.interop.importing.plan_builder import PlanBuilder
from rehearsal.simulator.interop.importing.questions import Question
from rehearsal.simulator.interop.importing.tracked_settings import TrackedSettings
from rehearsal.simulator.interop.importing.value_parsing import parse_int
from rehearsal.simulator.planning.libraries.tool_record import FinetuningDefaults

_PIPELINE = "parallelism.pipeline"
_GPUS_PER_NODE = "cluster.gpus_per_node"
_OPTIONS = ("device_map", "max_memory", "gpu_memory_limit")
_SPREADING_MAPS = {"auto", "balanced", "balanced_low_0", "sequential"}
_ASK_GPUS = Question(
    _GPUS_PER_NODE,
    "the layers are spread over all visible GPUs, which the job does not count",
    "with their number",
)
_ASK_STAGES = Question(
    _PIPELINE,
    "a device map that places single modules is not read",
    "with the number of GPUs that share the layers evenly",
)
ASK_USE_OF_GPUS = Question(
    _PIPELINE,
    "one process drives these GPUs, and only its code says how",
    "with their number for a device_map, or 1 for DataParallel, which is then modelled as DDP",
)


def _has_device_map(settings: TrackedSettings) -> bool:
    """Return whether a job asks for its layers to be spread over the GPUs of a process."""
    has_limits = any(settings.get_raw(name) for name in _OPTIONS[1:])
    return has_limits or settings.get_text("device_map") in _SPREADING_MAPS


def check_launcher(
    settings: TrackedSettings, launch: LaunchCommand | None, size: ClusterSize, builder: PlanBuilder
) -> None:
    """Ask how a program uses several GPUs if it has neither a launcher nor a device map."""
    if (
        launch
        and size.gpus_per_node > 1
        and not (_is_launched(launch) or _has_device_map(settings))
    ):
        devices = launch.environment.get("CUDA_VISIBLE_DEVICES")
        setting = f"CUDA_VISIBLE_DEVICES={devices}" if devices else f"{size.gpus_per_node} GPUs"
        builder.ask(f"{setting} without a launcher", ASK_USE_OF_GPUS)


def _is_launched(launch: LaunchCommand) -> bool:
    return bool(launch.launchers) or launch.slurm.tasks_per_node > 1


def read_device_map(
    settings: TrackedSettings,
    defaults: FinetuningDefaults,
    launch: LaunchCommand | None,
    size: ClusterSize,
    builder: PlanBuilder,
) -> ClusterSize:
    """Set the naive pipeline of a job that spreads its layers; return the size of its cluster.

    Args:
        size: The job's processes, as far as it states them.
    """
    is_stated = _has_device_map(settings)
    if "," in settings.get_text("device_map") and not is_stated:
        builder.ask(settings.describe("device_map"), _ASK_STAGES)
    num_processes = _count_processes(defaults, launch, size, is_stated=is_stated)
    # A config with ZeRO needs a launcher, and ZeRO-3 places the weights itself.
    is_sharded = builder.get_int("parallelism.zero", 0) >= (3 if launch else 1)
    if num_processes and not is_sharded and _PIPELINE not in builder.user_keys:
        num_gpus = (count_visible_gpus(launch) or launch.slurm.gpus_per_node) if launch else 0
        if is_stated:
            num_gpus = builder.get_int(_GPUS_PER_NODE, num_gpus or settings.get_int("_n_gpu") or 0)
        if not num_gpus and is_stated:
            builder.ask(settings.describe(*_OPTIONS), _ASK_GPUS)
        if num_gpus > num_processes and num_gpus % num_processes == 0:
            builder.set(_PIPELINE, num_gpus // num_processes, "device_map")
            size = ClusterSize(size.num_nodes or 1, num_gpus)
    # Stages take turns in these trainers, also if the user states the pipeline.
    is_trainer = (
        builder.traits.runs_hf_trainer or builder.values.get("training.library") == "unsloth"
    )
    if (num_stages := builder.get_int(_PIPELINE)) > 1 and (num_processes or is_trainer):
        builder.set("parallelism.schedule", "naive", "the GPUs take turns")
        if builder.count_layers() % num_stages:
            builder.set("parallelism.balance", "time")
    return size


def _count_processes(
    defaults: FinetuningDefaults,
    launch: LaunchCommand | None,
    size: ClusterSize,
    *,
    is_stated: bool,
) -> int:
    """Return the processes that share out a node's GPUs, or 0 if each has only its own."""
    if launch and launch.launchers == {defaults.device_map_launcher}:
        # ms-swift spreads the layers whenever it sees more GPUs than it starts processes.
        if "NPROC_PER_NODE" not in launch.context.variables:
            return 1
        return parse_int(launch.environment.get("NPROC_PER_NODE")) or 0
    is_launched = _is_launched(launch) if launch else any(size)
    return int(is_stated and (not is_launched or size == (1, 1)))
