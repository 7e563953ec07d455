"""Import a plan from the arguments of Megatron-LM or one of its forks."""

from __future__ import annotations

from rehearsal.simulator.interop.importing.cluster_inference import ClusterSize, infer_cluster
from rehearsal.simulator.interop.importing.deepspeed import apply_deepspeed_config
from rehearsal.simulator.interop.importing.job_files import JobFiles
from rehearsal.simulator.interop.importing.megatron.command_options import CommandOptions
from rehearsal.simulator.interop.importing.megatron.ignored_options import report_unused_option
from rehearsal.simulator.interop.importing.megatron.model import read_model
from rehearsal.simulator.interop.importing.megatron.parallelism import (
    read_group_sizes,
    read_parallel_sizes,
    read_parallelism,
)
from rehearsal.simulator.interop.importing.megatron.training import read_batch, read_training
from rehearsal.simulator.interop.importing.plan_builder import REASON_UNKNOWN_VALUE, PlanBuilder


def read_megatron(
    options: CommandOptions, stated_size: ClusterSize, files: JobFiles, builder: PlanBuilder
) -> None:
    """Fill in a plan from the options of a command or a log."""
    # The order matters: vocabulary padding needs the TP size, and group sizes need the cluster.
    read_parallel_sizes(options, builder)
    read_model(options, builder)
    read_batch(options, builder)
    read_parallelism(options, builder)
    read_training(options, builder)
    if options.has("deepspeed") or files.get("deepspeed"):
        config = files.add(options.get_raw("deepspeed-config"), "deepspeed")
        if config:
            apply_deepspeed_config(config, builder)
        else:
            builder.warn(
                options.describe("deepspeed-config"),
                "the DeepSpeed config, which sets the ZeRO stage and offload, was not"
                " found; pass it with --with FILE",
            )
    infer_cluster(builder, stated_size)
    read_group_sizes(options, builder)
    for line in (*options.unreadable, *options.unknown_words()):
        builder.warn(line, REASON_UNKNOWN_VALUE)
    for name in options.unread_names():
        report_unused_option(name, options, builder)
