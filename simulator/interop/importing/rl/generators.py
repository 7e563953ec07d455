"""Import the settings of an RL job's inference engines, and the GPUs that they run on."""

from __future__ import annotations

from contextlib import suppress
from math import gcd, prod

from rehearsal.models.huggingface.config import ConfigError
from rehearsal.simulator.interop.importing.cluster_inference import (
    DEFAULT_GPUS_PER_NODE,
    ClusterSize,
    add_default_network,
    guess_device,
)
from rehearsal.simulator.interop.importing.launch_command import LaunchCommand
from rehearsal.simulator.interop.importing.megatron.command_options import CommandOptions
from rehearsal.simulator.interop.importing.plan_builder import PlanBuilder
from rehearsal.simulator.interop.importing.questions import ASK_WEIGHT_FORMAT, Question
from rehearsal.simulator.interop.importing.rl.tool_options import ToolOptions
from rehearsal.simulator.interop.importing.value_parsing import match_first, parse_int
from rehearsal.simulator.planning.model_setup.model_source import resolve_model_source
from rehearsal.simulator.planning.sections.model import ModelSection
from rehearsal.simulator.prediction.rollout.generators import COLOCATED_MEMORY_FRACTION

_QUANTIZATIONS = {
    "fp8": "fp8",
    "int8|w8a": "int8",
    "int4|w4a|awq|gptq": "int4",
    "fp4|nf4|bitsandbytes": "nf4",
    "^(b?float16|float32|auto|)$": "",
}
"""The format of a generator's weights by name pattern; empty if they are not quantized."""
_ASK_FORMAT = ASK_WEIGHT_FORMAT._replace(
    key="rollout.quantization",
    choices="with the nearest of fp8, int8, int4 and nf4, or empty for 16 bits",
)
_ASK_ENGINE_SIZE = Question(
    "rollout.tensor",
    "generators are modelled without a pipeline",
    "with all GPUs of an engine, which then hold as many weights each",
)


def read_engine(options: ToolOptions) -> None:
    """Read the options that every tool passes on to vLLM or SGLang."""
    builder = options.builder
    if parse_int(options.get_raw("rollout.tensor")) is not None:
        options.get_count("rollout.tensor")  # records an error if it is below 1
    for key in ("rollout.tensor", "rollout.max_sequences", "rollout.max_batched_tokens"):
        options.set(key, options.get_int(key))
    options.set("rollout.memory_fraction", options.get_float("rollout.memory_fraction"))
    options.set("rollout.cuda_graph=false", not options.get_bool("rollout.cuda_graph=false"))
    ep_size = options.get_int("rollout.expert") or 1
    dp_size = options.get_int("engine_dp_size") or 1
    if options.get_bool("engine_has_ep"):
        ep_size = builder.get_int("rollout.tensor") * dp_size
    if ep_size > 1:
        builder.set("rollout.expert", ep_size)
    weight_format = match_first(_QUANTIZATIONS, options.get_text("rollout.quantization"))
    if weight_format is None:
        builder.ask(options.describe("rollout.quantization"), _ASK_FORMAT)
    builder.set("rollout.quantization", weight_format or None)
    if "fp8" in options.get_text("rollout.fp8_cache"):
        builder.set("rollout.fp8_cache", True)
    if (options.get_int("engine_pp_size") or 1) > 1:
        builder.ask(options.describe("engine_pp_size"), _ASK_ENGINE_SIZE)
    _read_context_length(options)


def _read_context_length(options: ToolOptions) -> None:
    """Set the length that vLLM's KV cache must hold, or warn that it is unknown."""
    builder = options.builder
    key = "rollout.max_context_length"
    length = options.get_int(key)
    uses_vllm = options.get_text("engine") in {"", "vllm"}
    builder.set(key, length if uses_vllm else None)
    if length or not uses_vllm or not options.tool.rl.serves_whole_context:
        return
    setting = f"{options.tool.option_names[key].rpartition('.')[2]} is not set"
    if builder.build_shape():
        source = resolve_model_source(ModelSection(**builder.to_mapping()["model"]))
        with suppress(ConfigError):  # its value is no integer
            builder.set(key, source.context_length, f"the model's context, as {setting}")
    reason = (
        "vLLM starts only if its KV cache holds the model's whole context, which is not checked;"
        f" give max_position_embeddings with --set {key}=…"
    )
    builder.warn(setting, reason, key)


def set_eager_generation(setting: str, builder: PlanBuilder) -> None:
    """Model a job that generates with the trained model itself, because of `setting`."""
    builder.set("rollout.tensor", 1)
    builder.set("rollout.cuda_graph", False)
    builder.set("rollout.memory_fraction", COLOCATED_MEMORY_FRACTION, "generate has no such limit")
    builder.set("rollout.sleep", True, "generate frees its KV cache")
    reason = "transformers' generate is modelled as vLLM without CUDA graphs, which is faster"
    builder.warn(setting, reason)


def read_size(options: ToolOptions, role: str) -> ClusterSize:
    """Return the nodes and GPUs per node of a role, such as `trainer`."""
    return ClusterSize(
        options.get_count(f"{role}_nodes"), options.get_count(f"{role}_gpus_per_node")
    )


def set_cluster(size: ClusterSize, builder: PlanBuilder, note: str = "") -> None:
    """Set the plan's GPUs and network. The size includes the GPUs that only generate."""
    guess_device(builder)
    builder.set("cluster.nodes", size.num_nodes, note)
    builder.set("cluster.gpus_per_node", size.gpus_per_node, note)
    add_default_network(builder)


def set_separate_gpus(
    trainer: ClusterSize,
    generators: ClusterSize,
    launch: LaunchCommand | None,
    builder: PlanBuilder,
) -> None:
    """Set the cluster of a job whose generators have their own GPUs."""
    size = add_generator_gpus(trainer, generators, launch, builder)
    set_cluster(size, builder, "the trainer's and the generators' GPUs together")
    builder.set("rollout.gpus", prod(generators))


def add_generator_gpus(
    trainer: ClusterSize,
    generators: ClusterSize,
    launch: LaunchCommand | None,
    builder: PlanBuilder,
) -> ClusterSize:
    """Return the cluster size for trainer and generators. They share nodes that hold both."""
    num_gpus = prod(generators)
    combined_per_node = trainer.gpus_per_node + num_gpus // trainer.num_nodes
    if trainer.num_nodes == generators.num_nodes and combined_per_node <= _find_node_size(
        launch, builder
    ):
        return ClusterSize(trainer.num_nodes, combined_per_node)
    if num_gpus % trainer.gpus_per_node:
        reason = "all nodes of a plan have the same size, so the plan's differ from the job's"
        builder.warn(
            f"{num_gpus} generator GPUs with trainer nodes of {trainer.gpus_per_node}", reason
        )
        if num_gpus % trainer.num_nodes == 0:
            return ClusterSize(trainer.num_nodes, combined_per_node)
    gpus_per_node = gcd(num_gpus, trainer.gpus_per_node)
    return ClusterSize((prod(trainer) + num_gpus) // gpus_per_node, gpus_per_node)


def _find_node_size(launch: LaunchCommand | None, builder: PlanBuilder) -> int:
    """Return the GPUs of a node, as the user, Ray or Slurm has them."""
    if "cluster.gpus_per_node" in builder.user_keys:
        return builder.get_int("cluster.gpus_per_node")
    if launch is None:
        return DEFAULT_GPUS_PER_NODE
    sizes = (CommandOptions(c).get_int("num-gpus") for c in launch.script_commands if "ray" in c)
    return next(filter(None, sizes), launch.slurm.gpus_per_node or DEFAULT_GPUS_PER_NODE)
