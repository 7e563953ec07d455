"""Name the kind of a job in words, and find the trait by which its accuracy is judged."""

from __future__ import annotations

from rehearsal.models.model import Model
from rehearsal.simulator.output.reporting.accuracy_figures import JOB_KINDS, JobKind
from rehearsal.simulator.prediction.intervals.workload_categories import (
    is_fine_tuning,
    list_workloads,
)
from rehearsal.simulator.prediction.results.prediction import Prediction
from rehearsal.simulator.profiles.kernel_rates.references import with_architecture
from rehearsal.units import parse_quantity

_MIN_FAST_RATE = parse_quantity("100 Gbit/s", "B/s")  # of a node's NICs together
_OBJECTIVES = {"grpo": "RL", "ppo": "RL", "dpo": "DPO", "distillation": "distillation"}


def classify_job(result: Prediction) -> tuple[str, JobKind]:
    """Return a job's name, such as `MoE fine-tuning on AMD GPUs`, and its decisive trait."""
    workloads: set[str] = set(list_workloads(result.job))
    model_key, model_name = _classify_model(result.job.model, is_moe="moe" in workloads)
    task_key, task_name = _classify_task(result)
    settings = _list_settings(result, workloads)
    keys = [key for key in JOB_KINDS if key in {model_key, task_key, *settings}]
    # One setting is named, which keeps the sentence within two lines.
    setting_names = [settings[key] for key in keys if key in settings]
    is_implied = model_key == "dense" and task_name in _OBJECTIVES.values()
    job_name = task_name if is_implied else f"{model_name} {task_name}"
    name = " ".join([job_name, *setting_names[:1]])
    return name, JOB_KINDS[keys[0]]


def _classify_model(model: Model, *, is_moe: bool) -> tuple[str, str]:
    if model.is_captured:
        return "captured", "captured-model"
    if model.has_images and model.attention != "none":
        return "vision", "vision-language MoE" if is_moe else "vision-language"
    if is_moe:
        return "moe", "MoE"
    if model.attention != "none" or model.shape is not None:
        return "dense", "dense"
    if model.family == "convolutional":
        return "convolutional", "CNN"
    return "other-model", "non-transformer"


def _classify_task(result: Prediction) -> tuple[str, str]:
    """Return the key of a job's objective, which is empty for pretraining, and its name."""
    if name := _OBJECTIVES.get(result.plan.training.objective):
        return name.lower(), name
    if is_fine_tuning(result.plan):
        return "fine-tuning", "fine-tuning"
    return "", "training" if result.job.model.shape is None else "pretraining"


def _list_settings(result: Prediction, workloads: set[str]) -> dict[str, str]:
    """Return the words for what is unusual about a job's hardware, scheme and length, by key."""
    plan = result.plan
    cluster = result.cluster
    sync = plan.synchronization
    architecture = with_architecture(cluster.device).architecture
    is_amd = architecture.startswith(("cdna", "rdna"))
    node_rate = cluster.network.bandwidth * cluster.nics_per_node
    is_slow = cluster.num_nodes > 1 and (
        cluster.network.kind == "tcp" or node_rate < _MIN_FAST_RATE
    )
    # A single replica exchanges no gradients, and so compresses none.
    is_compressed = sync.compression and plan.parallelism.num_replicas > 1
    accelerators = "TPUs" if architecture == "tpu" else "this accelerator"
    candidates = [
        ("cpu", "on CPUs", cluster.device.is_cpu),
        ("accelerator", f"on {accelerators}", "other-vendor" in workloads and not is_amd),
        ("amd", "on AMD GPUs", is_amd),
        ("mixed", "on mixed GPUs", len(result.gpu_types) > 1),
        ("scheme", "with compression", is_compressed),
        ("scheme", "with another scheme", sync.scheme != "all-reduce"),
        ("scheme", "with a relaxed scheme", sync.spec.has_independent_workers),
        ("slow", "on a slow network", is_slow),
        ("slow", "across sites", plan.cluster.sites),
        ("pcie", "over PCIe", "pcie" in workloads),
        ("long-context", "with long contexts", "long-context" in workloads),
    ]
    return {key: words for key, words, applies in candidates if applies}
