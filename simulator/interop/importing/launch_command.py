"""Find the training command of a script, and the GPUs that its launcher or Slurm gives it."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import pairwise, takewhile
from posixpath import normpath
from typing import NamedTuple

from rehearsal.simulator.interop.importing.cluster_inference import ClusterSize
from rehearsal.simulator.interop.importing.finetuning.spellings import looks_like_training
from rehearsal.simulator.interop.importing.job_files import CONFIG_SUFFIXES, InputFile
from rehearsal.simulator.interop.importing.megatron.command_options import CommandOptions
from rehearsal.simulator.interop.importing.plan_builder import PlanBuilder
from rehearsal.simulator.interop.importing.shell.expansion import (
    ShellLimitError,
    display_text,
    is_unknown,
    positional_variables,
)
from rehearsal.simulator.interop.importing.shell.interpreter import (
    CommandContext,
    ScriptTrace,
    interpret_script,
)
from rehearsal.simulator.interop.importing.slurm import SlurmAllocation, parse_sbatch_header
from rehearsal.simulator.interop.importing.value_parsing import parse_int
from rehearsal.simulator.planning.libraries.families.megatron import MEGATRON_OPTIONS
from rehearsal.simulator.planning.text.file_reader import file_error

MEGATRON_MARKER_OPTIONS = (
    *(MEGATRON_OPTIONS[f"model.{name}"] for name in ("layers", "hidden", "heads")),
    MEGATRON_OPTIONS["parallelism.tensor"],
    "encoder-num-layers",
)
TRAINER_MARKER_OPTIONS = (
    *("per-device-train-batch-size", "model-name-or-path", "finetuning-type"),
    *("base-model", "train-type", "tuner-type"),
)
_LAUNCHER_PATTERN = re.compile(
    r"torchrun|torch\.distributed\.(run|launch)|accelerate(\.commands\.launch)?"
    r"|deepspeed|llamafactory-cli|lmf|axolotl|tune|swift|megatron|trl|mpirun|mpiexec|horovodrun"
)
_NON_TRAINING_COMMANDS = {
    *("echo", "printf", "cat", "cp", "mv", "rm", "mkdir", "sed", "tee", "ls", "grep"),
    *("pip", "pip3", "conda", "git", "wget", "curl", "envsubst", "cd", "touch", "ln"),
}
_NON_TRAINING_SUBCOMMANDS = {
    *("export", "chat", "eval", "infer", "preprocess", "download", "merge-lora"),
    *("deploy", "rollout", "sample", "app", "api", "webchat", "inference", "config", "env"),
}
_ENVIRONMENT_LAUNCHERS = {"llamafactory-cli", "lmf", "swift", "megatron"}
"""The launchers that read NNODES and NPROC_PER_NODE."""
_NPROC_OPTIONS = ("nproc-per-node", "num-gpus", "nproc")
_KEY_VALUE_OVERRIDE = re.compile(r"\+{0,2}([a-z_][\w.]*)=(.*)", re.DOTALL)
_CONFIG_OVERRIDE = re.compile(r"(?:config|cfg)(?:_path|_file)?=(.+\.(?:ya?ml|json))")
_CONFIG_OPTIONS = {"config", "config-file", "job.config-file", "config-path", "cfg"} | {
    *("train-args-file", "train-args-json", "args-file", "train-config", "training-config"),
    *("yaml", "yaml-path", "yaml-file", "recipe"),
}
_VERL_WORD = re.compile(r"\+{0,2}actor_rollout_ref\.|.*verl[./]trainer[./]main_ppo")
_RL_WORD = re.compile(
    r"\+{0,2}(policy|grpo)\.\w+[.=]|.*examples/run_(grpo|ppo)"  # NeMo-RL
    r"|--rollout.batch.size|openrlhf\.cli\.train_ppo"  # slime and OpenRLHF
)
_OTHER_PROGRAM = re.compile(r"eval|infer|predict|merge|convert|generate|preprocess|prepare")


class LaunchCommand(NamedTuple):
    """The training command of a script, with its environment and Slurm allocation.

    Fields:
        environment: The shell variables with known values when it starts, exported or not.
        script_commands: The words of all commands of the script.
    """

    words: Sequence[str]
    options: CommandOptions
    environment: Mapping[str, str]
    context: CommandContext
    slurm: SlurmAllocation
    script_commands: Sequence[Sequence[str]] = ()

    @property
    def vllm_servers(self) -> list[CommandOptions]:
        """The options of the script's `trl vllm-serve` and `swift rollout` commands."""
        return [CommandOptions(words) for words in self.script_commands if _is_vllm_server(words)]

    @property
    def is_verl(self) -> bool:
        """Whether the command starts an RL trainer of verl."""
        return any(map(_VERL_WORD.match, self.words))

    @property
    def launchers(self) -> set[str]:
        """Names of the launchers in the command, such as torchrun."""
        return _find_launchers(self.words)

    @property
    def configs(self) -> list[str]:
        """The config files that the command names, except DeepSpeed's and FSDP's."""
        return list(_iter_config_files(self.words))

    @property
    def overrides(self) -> dict[str, str]:
        """The `key=value` words that override a YAML config."""
        return _parse_overrides(self.words)


def parse_launch_script(
    script: InputFile,
    script_args: Sequence[str],
    read_script_text: Callable[[str], str | None],
    builder: PlanBuilder,
) -> LaunchCommand:
    """Find the training command of a script, without running anything.

    Args:
        read_script_text: Returns the text of a sourced script, or None.
        builder: Receives the warnings.

    Raises:
        PlanError: If the script or one of its values exceeds the size limits.
    """
    variables = positional_variables(script_args)
    try:
        trace = interpret_script(script.text, variables, read_script_text)
    except ShellLimitError as error:
        raise file_error(script.path, str(error)) from None

    # Of all commands that the script would run, take the one that looks most like training.
    candidates = [
        (list(_split_option_words(_unwrap_ray_command(command, context))), context)
        for command, context in zip(trace.commands, trace.contexts, strict=True)
        if _may_train(command) and not context.is_wrapper
    ]
    final_context = CommandContext(
        trace.variables, frozenset(trace.variables), {}, parse_sbatch_header(script.text)
    )
    training_command, context = max(
        candidates, key=lambda pair: _training_command_score(pair[0]), default=([], final_context)
    )
    if not _training_command_score(training_command)[0]:
        # No command looks like training, but the script may collect its options in variables.
        training_command = max(
            training_command, _options_in_variables(trace), key=_training_command_score
        )
        context = context._replace(variables=trace.variables)
    options = CommandOptions(training_command)

    # Warn where the import may not be the job: rival commands, shell code that could not be
    # interpreted, and configs that another program edits.
    best_score, _ = _training_command_score(training_command)
    for candidate, _ in candidates:
        is_equally_likely = best_score > 0 and _training_command_score(candidate)[0] == best_score
        if is_equally_likely and (
            options.contradicts(CommandOptions(candidate))
            or _use_different_configs(training_command, candidate)
        ):
            reason = "only the one with the most options is imported"
            builder.warn("the script has several training commands", reason)
    for line, reason in trace.warnings:
        builder.warn(line, reason)
    for word in training_command:
        name = word.rpartition("=")[2]
        is_edited = context.written_files.get(normpath(name), "") is None
        if is_edited and name.endswith(CONFIG_SUFFIXES) and "data" not in name:
            reason = "the script edits this file with another program, whose changes are not known"
            builder.warn(display_text(name), reason)

    environment = {
        name: value
        for name, value in context.variables.items()
        if isinstance(value, str) and not is_unknown(value)
    }
    slurm = context.slurm
    return LaunchCommand(training_command, options, environment, context, slurm, trace.commands)


def infer_launch_size(
    launch: LaunchCommand, builder: PlanBuilder, config_size: ClusterSize | None = None
) -> ClusterSize:
    """Return the nodes and GPUs per node of a launch; 0 for a count that it does not set.

    Args:
        builder: Receives the warnings.
        config_size: The size in an accelerate config, which options override.
    """
    options = launch.options
    slurm = launch.slurm
    launchers = launch.launchers
    variables = launch.environment if launchers & _ENVIRONMENT_LAUNCHERS else {}
    node_options = ("nnodes", "nnode", "num-nodes", "num-machines")
    num_nodes = options.get_int(*node_options) or parse_int(variables.get("NNODES")) or 0
    gpus_per_node = options.get_int(*_NPROC_OPTIONS) or 0
    gpus_per_node = gpus_per_node or parse_int(variables.get("NPROC_PER_NODE")) or 0
    world_size = options.get_int("num-processes") or _int_after(launch.words, "-np", "--np")
    if hosts := options.get_text("include") or _text_after(launch.words, "-i"):
        gpus_by_host = [_count_device_ids(host.partition(":")[2]) for host in hosts.split("@")]
        num_nodes = num_nodes or len(gpus_by_host)
        gpus_per_node = gpus_per_node or gpus_by_host[0]
    launcher_words = takewhile(lambda word: not word.endswith(".py"), launch.words)
    # An unknown word before the program, such as `$DISTRIBUTED_ARGS`, may hold the GPU count.
    is_launcher_known = not any(map(is_unknown, launcher_words))
    is_torchrun = any(name.startswith("torch") for name in launchers)
    if is_torchrun and is_launcher_known and not options.mentions(*_NPROC_OPTIONS):
        gpus_per_node = 1  # torchrun's default
    gpus_per_node = gpus_per_node or _int_after(launch.words, "-npernode", "--npernode", "-ppn")
    has_node_option = options.has(*node_options, "hostfile")
    if config_size is not None:
        num_nodes = num_nodes or (0 if has_node_option else config_size.num_nodes)
        if not options.has("num-processes"):
            world_size = world_size or config_size.num_nodes * config_size.gpus_per_node
    if not num_nodes and not has_node_option and not slurm.num_nodes and gpus_per_node:
        num_nodes = 1  # the default of every launcher
    num_nodes = num_nodes or slurm.num_nodes
    num_visible_gpus = _count_device_ids(options.get_text("gpu-ids") or "")
    num_visible_gpus = num_visible_gpus or count_visible_gpus(launch)
    _warn_about_unexported(launch, builder, uses_visible_gpus=not (gpus_per_node or world_size))
    # Without a launcher, each Slurm task is one rank.
    slurm_starts_ranks = not launchers and slurm.tasks_per_node > 1
    available_gpus = (
        slurm.tasks_per_node if slurm_starts_ranks else num_visible_gpus or slurm.gpus_per_node
    )
    if world_size and not num_nodes:
        num_nodes = max(1, world_size // (gpus_per_node or available_gpus or min(world_size, 8)))
    gpus_per_node = gpus_per_node or (world_size // num_nodes if world_size else available_gpus)
    if num_visible_gpus and not num_nodes and not has_node_option:
        num_nodes = 1
    num_requested_gpus = slurm.num_nodes * slurm.gpus_per_node
    if num_requested_gpus and num_nodes * gpus_per_node not in {0, num_requested_gpus}:
        reason = f"the launcher starts {num_nodes * gpus_per_node} processes, as in the plan"
        builder.warn(f"the script requests {num_requested_gpus} GPUs", reason)
    if slurm.segment and gpus_per_node:
        builder.set("cluster.nvlink_domain", slurm.segment * gpus_per_node, "Slurm's --segment")
    return ClusterSize(num_nodes, gpus_per_node)


def _warn_about_unexported(
    launch: LaunchCommand, builder: PlanBuilder, *, uses_visible_gpus: bool
) -> None:
    """Warn about variables that set the GPU count only if the user's shell exports them."""
    names = ["NNODES", "NPROC_PER_NODE"] if launch.launchers & _ENVIRONMENT_LAUNCHERS else []
    if uses_visible_gpus:
        names.append("CUDA_VISIBLE_DEVICES")
    for name in names:
        if launch.environment.get(name) and name not in launch.context.exported:
            reason = "assumed to apply, although the script does not export it"
            builder.warn(f"{name}={launch.environment[name]}", reason)


def count_visible_gpus(launch: LaunchCommand) -> int:
    """Return the number of GPUs in the command's `CUDA_VISIBLE_DEVICES`, or 0 if it is unset."""
    return _count_device_ids(launch.environment.get("CUDA_VISIBLE_DEVICES", ""))


def _count_device_ids(devices: str) -> int:
    """Return the number of GPUs in a list such as `0,1,2`, or 0 if it is no list."""
    is_list = re.fullmatch(r"\d+(,\s*\d+)*,?", devices.strip())
    return len(re.findall(r"\d+", devices)) if is_list else 0


def _text_after(words: Sequence[str], *names: str) -> str:
    """Return the word that follows one of `names`, or an empty string."""
    return next((value for name, value in pairwise(words) if name in names), "")


def _int_after(words: Sequence[str], *names: str) -> int:
    """Return the integer that follows one of `names`, or 0."""
    return parse_int(_text_after(words, *names)) or 0


def _parse_overrides(words: Sequence[str]) -> dict[str, str]:
    return {match[1]: match[2] for match in map(_KEY_VALUE_OVERRIDE.fullmatch, words) if match}


def _find_launchers(words: Sequence[str]) -> set[str]:
    pairs = pairwise(["", *words])
    # The value of `--launcher` is an argument, not a launcher that the script runs.
    names = (word.rpartition("/")[2] for previous, word in pairs if previous != "--launcher")
    launchers = {name for name in names if _LAUNCHER_PATTERN.fullmatch(name)}
    # The word is only ms-swift's launcher if one of its subcommands follows.
    if _text_after(words, "megatron") not in {"sft", "pt", "rlhf"}:
        launchers.discard("megatron")
    return launchers


def _iter_config_files(words: Sequence[str]) -> Iterator[str]:
    previous = ""
    for word in words:
        name = previous
        value = word
        if word.startswith("--") and "=" in word:
            name, _, value = word.partition("=")
        elif match := _CONFIG_OVERRIDE.fullmatch(word):
            name = "--config"
            value = match[1]
        is_config_option = name[2:].replace("_", "-") in _CONFIG_OPTIONS
        is_positional = not name.startswith("--") and "=" not in value
        if value.endswith(".json"):  # data files are JSON too
            is_positional = name.endswith((".py", "train"))
        if is_config_option or (is_positional and value.endswith(CONFIG_SUFFIXES)):
            yield value
        previous = word


def _unwrap_ray_command(command: list[str], context: CommandContext) -> list[str]:
    """Return the command that NeMo-RL's `sbatch ray.sub` runs, or else the command itself."""
    inner = context.variables.get("COMMAND")
    is_wrapped = any(word.endswith("ray.sub") for word in command)
    return inner.split() if is_wrapped and isinstance(inner, str) else command


def _is_vllm_server(command: Sequence[str]) -> bool:
    is_swift = _text_after(command, "swift") == "rollout"
    return is_swift or any(word.endswith(("vllm-serve", "vllm_serve")) for word in command)


def _may_train(command: Sequence[str]) -> bool:
    is_other_subcommand = _is_vllm_server(command) or bool(
        _find_launchers(command[:1]) and set(command[1:2]) & _NON_TRAINING_SUBCOMMANDS
    )
    return bool(command) and command[0] not in _NON_TRAINING_COMMANDS and not is_other_subcommand


def _training_command_score(words: Sequence[str]) -> tuple[int, int]:
    """Rank a shell command by how likely it starts training, then by its option count."""
    options = CommandOptions(words)
    has_configs = any(_iter_config_files(words))
    program = "".join(options.programs[-1:]).lower()
    is_other_work = (_OTHER_PROGRAM.search(program) and "train" not in program) or (
        options.mentions("do-predict", "do-eval") and not options.mentions("do-train")
    )
    if options.has(*MEGATRON_MARKER_OPTIONS, "per-device-train-batch-size", "model.flavor") or any(
        _VERL_WORD.match(word) or _RL_WORD.match(word) for word in words
    ):
        rank = 3
    elif looks_like_training([*options.unread_names(), *_parse_overrides(words)]) or (
        _find_launchers(words) and (has_configs or len(words) > 2)
    ):
        rank = 2
    elif has_configs or options.has(*TRAINER_MARKER_OPTIONS):
        rank = 1
    else:
        rank = 0
    score = 2 * rank
    if is_other_work and score:  # it loses to training commands of its rank, but not to lower ranks
        score -= 1
    return score, len(options)


def _use_different_configs(first_command: Sequence[str], second_command: Sequence[str]) -> bool:
    configs = [
        {name.strip("'\"") for name in _iter_config_files(words)}
        for words in (first_command, second_command)
    ]
    return all(configs) and configs[0] != configs[1]


def _options_in_variables(trace: ScriptTrace) -> list[str]:
    """Return the command-line options stored in a script's shell variables."""
    values = (
        " ".join(value) if isinstance(value, list) else value for value in trace.variables.values()
    )
    return [word for value in values if "--" in value for word in value.split()]


def _split_option_words(command: list[str]) -> Iterator[str]:
    """Yield the words of a command, splitting a word that holds several options."""
    for word in command:
        if "--" in word and " " in word:
            yield from word.split()
        else:
            yield word
