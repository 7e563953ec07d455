"""The training command of a shell script, and the GPUs on which it starts."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import pairwise, takewhile
from typing import NamedTuple

from rehearsal.simulator.interop.importing.draft import Draft
from rehearsal.simulator.interop.importing.files import CONFIG_SUFFIXES
from rehearsal.simulator.interop.importing.kinds import Document, refused
from rehearsal.simulator.interop.importing.machine import Place
from rehearsal.simulator.interop.importing.megatron.options import Options
from rehearsal.simulator.interop.importing.numbers import integer
from rehearsal.simulator.interop.importing.shell.expansion import TooLong, arguments, is_unknown
from rehearsal.simulator.interop.importing.shell.script import Reading, read_script
from rehearsal.simulator.interop.importing.slurm import Allocation, allocation

MEGATRON_OPTIONS = (
    *("num-layers", "encoder-num-layers", "hidden-size", "num-attention-heads"),
    "tensor-model-parallel-size",
)
TRAINER_OPTIONS = (
    *("per-device-train-batch-size", "model-name-or-path", "finetuning-type"),
    *("base-model", "train-type", "tuner-type"),
)
_LAUNCHERS = re.compile(
    r"torchrun|torch\.distributed\.(run|launch)|accelerate(\.commands\.launch)?"
    r"|deepspeed|llamafactory-cli|lmf|axolotl|tune|swift|trl|mpirun|mpiexec|horovodrun"
)
_NO_TRAINING = {
    *("echo", "printf", "cat", "cp", "mv", "rm", "mkdir", "sed", "tee", "ls", "grep"),
    *("pip", "pip3", "conda", "git", "wget", "curl", "envsubst", "cd", "touch", "ln"),
}
_OTHER_VERBS = {"export", "chat", "eval", "infer", "preprocess", "download", "merge-lora"}
_PROCESSES = ("nproc-per-node", "num-gpus", "nproc")
_OVERRIDE = re.compile(r"([a-z_][\w.]*)=(.*)", re.DOTALL)
_CONFIG_OPTIONS = {"config", "config-file", "job.config-file", "config-path", "cfg"}


class Launch(NamedTuple):
    """What a script starts.

    Fields:
        words, options: of the training command.
        environment: the script's variables.
        documents: its here documents.
        slurm: the resources that it requests.
    """

    words: Sequence[str]
    options: Options
    environment: Mapping[str, str]
    documents: Sequence[str]
    slurm: Allocation

    @property
    def launchers(self) -> set[str]:
        """Names of the launchers in the command, such as torchrun."""
        return _launchers(self.words)

    @property
    def configs(self) -> list[str]:
        """The config files that the command names, except DeepSpeed's and FSDP's."""
        return list(_configs(self.words))

    @property
    def overrides(self) -> dict[str, str]:
        """The `key=value` words that override a YAML config."""
        found = (_OVERRIDE.fullmatch(word) for word in self.words)
        return {match[1]: match[2] for match in found if match}


def read_launch(
    script: Document, words: Sequence[str], sourced: Callable[[str], str | None], draft: Draft
) -> Launch:
    """Find the training command of a script, without running anything.

    Args:
        script: the file.
        words: its positional arguments.
        sourced: returns the text of another script, or None.
        draft: receives the warnings.

    Raises:
        PlanError: the script or one of its values never ends.
    """
    slurm = allocation(script.text)
    try:
        reading = read_script(script.text, arguments(words) | slurm.variables, sourced)
    except TooLong as error:
        raise refused(script.path, str(error)) from None
    commands = [list(_words(each)) for each in reading.commands if _may_train(each)]
    best = max(commands, key=_rank, default=[])
    if not _rank(best)[0]:
        best = max(best, _all_variables(reading), key=_rank)
    options = Options(best)
    for other in commands:
        is_rival = _rank(other)[0] == _rank(best)[0] > 0
        if is_rival and (options.contradicts(Options(other)) or _differ(best, other)):
            reason = "only the one with the most options is imported"
            draft.lose("the script has several training commands", reason)
    for line, reason in reading.doubts:
        draft.lose(line, reason)
    for command in reading.commands:
        if command[:1] == ["srun"] and _rank(list(_words(command)))[0]:
            slurm = slurm.with_step(command)
    return Launch(best, options, _environment(reading), reading.documents, slurm)


def launched_on(launch: Launch, draft: Draft, config: Place | None = None) -> Place:
    """The nodes and GPUs per node of a launch; 0 where the script does not say.

    Args:
        launch: of the script.
        draft: receives the warnings.
        config: what an accelerate config says, which options override.
    """
    options, slurm, launchers = launch.options, launch.slurm, launch.launchers
    variables = launch.environment if launchers & {"llamafactory-cli", "swift"} else {}
    node_names = ("nnodes", "nnode", "num-nodes", "num-machines")
    nodes = options.number(*node_names) or integer(variables.get("NNODES")) or 0
    per_node = options.number(*_PROCESSES) or 0
    per_node = per_node or integer(variables.get("NPROC_PER_NODE")) or 0
    total = options.number("num-processes") or _after(launch.words, "-np", "--np")
    if hosts := options.text("include") or _text_after(launch.words, "-i"):
        counts = [_listed(host.partition(":")[2]) for host in hosts.split("@")]
        nodes, per_node = nodes or len(counts), per_node or counts[0]
    is_complete = not any(map(is_unknown, takewhile(_is_no_program, launch.words)))
    if "torchrun" in launchers and is_complete and not options.mentions(*_PROCESSES):
        per_node = 1  # its default
    per_node = per_node or _after(launch.words, "-npernode", "--npernode", "-ppn")
    is_node_count_open = options.has(*node_names, "hostfile")
    if config is not None:
        nodes = nodes or (0 if is_node_count_open else config.nodes)
        if not options.has("num-processes"):
            total = total or config.nodes * config.per_node
    if not nodes and not is_node_count_open and not slurm.nodes and per_node:
        nodes = 1  # the default of every launcher
    nodes = nodes or slurm.nodes
    visible = _listed(options.text("gpu-ids") or launch.environment.get("CUDA_VISIBLE_DEVICES", ""))
    has_ranks = not launchers and slurm.tasks_per_node > 1
    offered = slurm.tasks_per_node if has_ranks else visible or slurm.gpus_per_node
    if total and not nodes:
        nodes = max(1, total // (per_node or offered or min(total, 8)))
    per_node = per_node or (total // nodes if total else offered)
    if visible and not nodes and not is_node_count_open:
        nodes = 1
    requested = slurm.nodes * slurm.gpus_per_node
    if requested and nodes * per_node not in {0, requested}:
        reason = f"the launcher starts {nodes * per_node} processes, as in the plan"
        draft.lose(f"the script requests {requested} GPUs", reason)
    if slurm.segment and per_node:
        draft.set("cluster.nvlink_domain", slurm.segment * per_node, "Slurm's --segment")
    return Place(nodes, per_node)


def _is_no_program(word: str) -> bool:
    return not word.endswith(".py")


def _listed(devices: str) -> int:
    """Number of GPUs in a list such as `0,1,2`; 0 if it is not one."""
    is_list = re.fullmatch(r"\d+(,\s*\d+)*,?", devices.strip())
    return len(re.findall(r"\d+", devices)) if is_list else 0


def _text_after(words: Sequence[str], *names: str) -> str:
    """The word that follows one of these words; empty if there is none."""
    return next((value for name, value in pairwise(words) if name in names), "")


def _after(words: Sequence[str], *names: str) -> int:
    """The same as an integer, or 0."""
    return integer(_text_after(words, *names)) or 0


def _launchers(words: Sequence[str]) -> set[str]:
    pairs = pairwise(["", *words])
    names = (w.rpartition("/")[2] for before, w in pairs if before != "--launcher")
    return {name for name in names if _LAUNCHERS.fullmatch(name)}


def _configs(words: Sequence[str]) -> Iterator[str]:
    before = ""
    for word in words:
        name, value = before, word
        if word.startswith("--") and "=" in word:
            name, _, value = word.partition("=")
        is_named = name[2:].replace("_", "-") in _CONFIG_OPTIONS
        is_positional = not name.startswith("--") and "=" not in value
        if value.endswith(".json"):  # data files are JSON too
            is_positional = name.endswith((".py", "train"))
        if is_named or (is_positional and value.endswith(CONFIG_SUFFIXES)):
            yield value
        before = word


def _may_train(command: Sequence[str]) -> bool:
    is_other = bool(_launchers(command[:1]) and set(command[1:2]) & _OTHER_VERBS)
    return bool(command) and command[0] not in _NO_TRAINING and not is_other


def _rank(words: Sequence[str]) -> tuple[int, int]:
    """How surely a command trains, and its number of options."""
    options = Options(words)
    has_configs = any(_configs(words))
    if options.has(*MEGATRON_OPTIONS, "per-device-train-batch-size", "model.flavor"):
        return 3, len(options)
    if _launchers(words) and (has_configs or len(words) > 2):
        return 2, len(options)
    return int(has_configs or options.has(*TRAINER_OPTIONS)), len(options)


def _differ(first: Sequence[str], second: Sequence[str]) -> bool:
    """Whether two commands name different configs."""
    configs = [{c.strip("'\"") for c in _configs(each)} for each in (first, second)]
    return all(configs) and configs[0] != configs[1]


def _all_variables(reading: Reading) -> list[str]:
    """The options in all variables, for a script that only defines them."""
    values = (
        " ".join(value) if isinstance(value, list) else value
        for value in reading.variables.values()
    )
    return [word for value in values if "--" in value for word in value.split()]


def _environment(reading: Reading) -> dict[str, str]:
    """Variables that a script sets, or passes as `-x NAME=VALUE`."""
    words = (word for command in reading.commands for word in command if "=" in word)
    given = dict(word.split("=", 1) for word in words)
    plain = {k: v for k, v in reading.variables.items() if isinstance(v, str)}
    return {k: v for k, v in (given | plain).items() if not is_unknown(v)}


def _words(command: list[str]) -> Iterator[str]:
    """The words of a command; a word with several options is split."""
    for word in command:
        yield from word.split() if "--" in word and " " in word else [word]
