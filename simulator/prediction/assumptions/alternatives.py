"""Propose what a user's job may have instead of an assumed value.

Sizes of the data come from their `ranges`, and prices and networks from those of cloud providers.
The other alternatives are common choices, and none is fitted to a measurement. A key has none if it
describes how a library is implemented, or which job this is, as the model's name does.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from math import ceil
from typing import Any

from rehearsal.simulator.algorithms.collectives.algorithm_choice import FASTEST_ALGORITHM
from rehearsal.simulator.planning.hardware.cluster_builder import build_cluster
from rehearsal.simulator.planning.import_guesses import (
    FAST_ETHERNET,
    LINK_KEY,
    NICS_KEY,
    SLOW_ETHERNET,
    describe_unknown_nodes,
)
from rehearsal.simulator.planning.libraries.computed_defaults import FLASH_PACKAGE_KERNELS
from rehearsal.simulator.planning.libraries.registry import LIBRARIES, USUAL_LIBRARIES
from rehearsal.simulator.planning.model_setup.model_builder import list_attention_calls
from rehearsal.simulator.planning.model_setup.moe_implementation import list_other_dispatchers
from rehearsal.simulator.planning.network.auto_algorithm import ALGORITHM_KEY
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.planning.sections.cluster import ClusterSection
from rehearsal.simulator.planning.sections.short_keys import (
    BUS_BANDWIDTH_KEY,
    MULTIPATH_KEY,
    QUEUE_PAIRS_KEY,
    WINDOW_KEY,
)
from rehearsal.simulator.prediction.assumptions.gpu_boards import list_pcie_cards
from rehearsal.simulator.prediction.assumptions.load_balancing import has_switch_tiers
from rehearsal.simulator.prediction.assumptions.ranges import find_range
from rehearsal.simulator.prediction.assumptions.record import Assumption
from rehearsal.simulator.prediction.assumptions.transport_limits import (
    BUCKET_KEY,
    LARGE_BUCKET,
    TCP_LIMIT_KEY,
    TCP_WINDOW_KEY,
    iter_bucket_size,
)
from rehearsal.simulator.profiles.device_file import load_device
from rehearsal.simulator.profiles.kernel_rates.attention import attention_kernels
from rehearsal.simulator.timing.attention_choice import calls_sdpa, has_kernel_limits
from rehearsal.simulator.timing.connection_and_host_limits import NCCL_DEFAULT_WINDOW
from rehearsal.topologies import catalogue, price_and_carbon
from rehearsal.topologies.hardware import RDMA_KINDS
from rehearsal.units import format_exact_quantity, format_memory, format_quantity

_FLAGS = frozenset(
    {
        *("model.fused_loss", "parallelism.reduce_each", "parallelism.async_tensor"),
        *("training.cuda_graph", "training.master_weights", "training.reference_model"),
        *("training.offload", "training.offload_parameters", "training.offload_activations"),
        *("synchronization.overlap", "rollout.cuda_graph"),
        *(
            "training.permute_fusion",
            "parallelism.context_balanced",
            *("training.stacked_experts", "model.quantize_experts"),
            "rollout.sleep",
            "model.freeze_vision_encoder",
            "model.freeze_projector",
        ),
    }
)
"""Keys whose alternative is the opposite value."""

_SIZES = frozenset(
    {
        *("batch.micro", "batch.global", "batch.length_deviation", "model.top_k", "cluster.nodes"),
        *("synchronization.workers", "rollout.max_response_length", "rollout.oversampling"),
        *("rollout.max_sequences", "rollout.max_staleness", "rollout.tensor", "rollout.gpus"),
    }
)
"""Keys without a range, whose alternatives are the next size up and down."""

_SMALL_NODE_SIZES = (2, 1)
_CHOICES: Mapping[str, Sequence[Any]] = {
    "rollout.offload": ((), ("weights", "optimizer", "reference")),
    "rollout.length_spread": (0.4,),
    "rollout.memory_fraction": (0.45, 0.6),
    "synchronization.period": (16,),
    "cluster.gpus_per_node": (8, 4),
    "batch.padding": ("none", "max-length"),
    "model.lora_targets": ("all", "attention"),
    "model.loss_chunks": (1,),
    "model.loss_precision": ("bf16", "fp16"),
    "model.lora_rank": (64, 16),
    "model.images_per_sample": (0,),
    "model.load_encoders": (False,),
    "parallelism.recompute": ("full", "none"),
    "parallelism.expert_imbalance": (1.0,),  # forced balance
    "training.frozen_precision": ("training",),
    "training.precision": ("bf16", "fp32"),
    "training.gradient_precision": ("fp32", "bf16"),
    "training.grouped_gemm": ("loop", "torch"),
    "synchronization.outer_step": ("host",),
    "cluster.profile": ("deepspeed-2021",),
}
"""Values, of which the first that differs and gives a valid plan is used."""

_LINK_CHOICES: Mapping[str, Any] = {
    TCP_WINDOW_KEY: 16,  # as NCCL opens on AWS
    WINDOW_KEY: format_memory(NCCL_DEFAULT_WINDOW, 1),
    MULTIPATH_KEY: "hashed",
    QUEUE_PAIRS_KEY: 4,
}
_DISPATCHERS_BY_USE = ("nccl", "deepep", "allgather", "hybridep")
_SMALLER_RENTED_GPUS = ("a100-sxm4-80gb", "a100-sxm4-40gb")
_LARGER_RENTED_GPUS = ("h200-sxm-141gb", "b200-sxm-180gb")
_MIN_MEMORY_RATIO = 1.25  # a closer size, as of the H100 with 96 GB, is a rare board
_OLDER_PCIE = {"pcie-5-x16": "pcie-4-x16", "pcie-4-x16": "pcie-3-x16", "pcie-5-x8": "pcie-4-x8"}


def iter_alternatives(
    plan: ResolvedPlan, assumption: Assumption, *, is_oom: bool
) -> Iterator[dict[str, Any]]:
    """Yield changes by dotted key, the most plausible first. Some may be invalid."""
    key = assumption.key
    value = assumption.value
    library = LIBRARIES.get(plan.training.library or "")
    if links := [*iter_link_alternatives(plan.cluster, assumption)]:
        yield from links
    elif key == BUCKET_KEY and assumption in iter_bucket_size(plan.source):
        yield {key: LARGE_BUCKET}
    elif key == ALGORITHM_KEY:
        yield {key: FASTEST_ALGORITHM}
    elif key == "training.grouped_gemm" and value != "loop" and plan.traits.stacks_experts:
        yield from ({key: "loop"}, {"training.stacked_experts": False})  # transformers 5 and 4
    elif assumption.origin == "guess" and _knows_only_gpu_count(plan, key):
        sizes = (size for size in (*_CHOICES[key], *_SMALL_NODE_SIZES) if size != value)
        for size in sizes:
            if plan.world_size % size == 0:
                yield {key: size, "cluster.nodes": plan.world_size // size}
    elif key == "parallelism.schedule":
        yield {key: "interleaved", "parallelism.virtual_stages": 2}
    elif key == "parallelism.zero" and not value and library and library.sharded_recipe:
        yield {"training.library": library.sharded_recipe}
    else:
        card = list_pcie_cards(plan.cluster).get(key) if key.startswith("cluster.") else None
        for other in _list_values(plan, assumption, is_oom=is_oom):
            if other != value:
                yield {key: other} | (_keep_network(plan.cluster) if card and other == card else {})


def iter_link_alternatives(
    cluster: ClusterSection, assumption: Assumption
) -> Iterator[dict[str, Any]]:
    """Yield the alternatives to an assumption about links; nothing for any other."""
    key = assumption.key
    value = assumption.value
    if key == LINK_KEY:
        network = cluster.network
        is_written = network and "nics_per_node" in network.model_fields_set
        keeps_nics = is_written and assumption.origin != "guess"  # an import guesses both
        yield from (
            each for each in _iter_networks(cluster) if not (keeps_nics and NICS_KEY in each)
        )
    elif key == BUS_BANDWIDTH_KEY and value:  # a link's `nccl_rate`
        nodes = build_cluster(cluster)
        line_rate = nodes.nics_per_node * nodes.network.efficiency * nodes.network.bandwidth
        yield {key: format_quantity(line_rate, "B/s")}
    elif key == TCP_LIMIT_KEY:
        yield _replace_tcp_by_roce(cluster)
    elif key in _LINK_CHOICES:
        if key != MULTIPATH_KEY or has_switch_tiers(cluster):
            yield {key: _LINK_CHOICES[key]}
    elif key == NICS_KEY:
        yield from ({key: count} for count in (1, cluster.gpus_per_node) if count != value)
    elif key == "cluster.fabric":
        if cards := list_pcie_cards(cluster):
            yield cards | _keep_network(cluster)
        if value in _OLDER_PCIE:
            yield {key: _OLDER_PCIE[value]}
    elif key == "cluster.nvlink_domain" and value != cluster.gpus_per_node:
        yield {key: cluster.gpus_per_node}
    elif key == "cluster.peer_to_peer":
        yield {key: not value}


def _keep_network(cluster: ClusterSection) -> dict[str, Any]:
    """Return the overrides that keep a default network, which PCIe cards do not come with."""
    network = cluster.network
    if network is None or (
        "network" in cluster.model_fields_set and "link" in network.model_fields_set
    ):
        return {}
    return {LINK_KEY: network.link, NICS_KEY: network.nics_per_node}


def _replace_tcp_by_roce(cluster: ClusterSection) -> dict[str, Any]:
    """Return the changes that give the same NICs RDMA, with which the host copies nothing."""
    network = cluster.network
    assert network
    link = catalogue.get_link(network.link)
    changes: dict[str, Any] = {LINK_KEY: link.name.replace("ethernet-", "roce-")}
    if changes[LINK_KEY] not in {*catalogue.link_names()} - {link.name}:
        rate = format_exact_quantity(network.bandwidth or link.bandwidth, "B/s")
        changes = {LINK_KEY: "roce-100", "cluster.network.bandwidth": rate}
    if cluster.gpus_per_node > 1 and "nics_per_node" not in network.model_fields_set:
        changes[NICS_KEY] = network.nics_per_node
    return changes


def _iter_networks(cluster: ClusterSection) -> Iterator[dict[str, Any]]:
    """Yield another network that nodes with the plan's GPU are rented with."""
    if (network := cluster.network) is None:
        return
    kind = catalogue.get_link(network.link).kind
    device = load_device(cluster.device)
    if kind == "ici":  # TPUs have no other network
        return
    num_nics = network.nics_per_node
    if kind not in RDMA_KINDS:
        link = SLOW_ETHERNET if network.link == FAST_ETHERNET else FAST_ETHERNET
        num_nics = 1
    elif (rented := price_and_carbon.find_rented_network(device.name)) is not None:
        link = rented[0]
        num_nics = ceil(rented[1] * cluster.gpus_per_node)
    else:
        link = network.link
    if link == network.link:  # some providers give two GPUs one NIC
        num_nics = max(min(num_nics, network.nics_per_node // 2), 1)
    if (link, num_nics) != (network.link, network.nics_per_node):
        yield {LINK_KEY: link, NICS_KEY: num_nics}
    if link != network.link:
        yield {LINK_KEY: link}  # rails need all their NICs


def _list_values(plan: ResolvedPlan, assumption: Assumption, *, is_oom: bool) -> Sequence[Any]:
    key = assumption.key
    value = assumption.value
    if key in _FLAGS:
        return (not value,)
    if value_range := find_range(plan, key, value):
        return [*sorted(value_range.list_midpoints(), reverse=not is_oom), *_CHOICES.get(key, ())]
    if key == "run.price":
        return (round(price_and_carbon.get_price_spread() * value, 2),)
    if key in _SIZES and isinstance(value, int | float):
        scaled = [type(value)(factor * value) for factor in (2, 1 / 2)]
        # Of a job that is OOM, users ask whether it would fit with less, or on more GPUs.
        return sorted(scaled, reverse=key.startswith("cluster.")) if is_oom else scaled
    if key in _CHOICES:
        return _CHOICES[key]
    if key == "cluster.device" or key.startswith("cluster.groups"):
        return _list_devices(plan, assumption, is_oom=is_oom)
    return _list_software(plan, assumption)


def _list_devices(plan: ResolvedPlan, assumption: Assumption, *, is_oom: bool) -> Sequence[str]:
    cluster = plan.cluster
    key = assumption.key
    is_only_type = key == "cluster.device"
    sizes = _list_memory_sizes(
        plan.built_cluster.device.name if is_only_type else str(assumption.value)
    )
    rented = _LARGER_RENTED_GPUS if is_oom else _SMALLER_RENTED_GPUS
    others = rented if is_only_type and assumption.origin == "guess" else ()
    card = list_pcie_cards(cluster).get(key)
    if card and (cluster.topology_file or plan.source.is_written("cluster.fabric")):
        return (card, *sizes, *others)  # the stated link is no NVLink, which suggests the card
    # Between several GPUs of a node, the card is the alternative to the default fabric.
    return (*sizes, *([card] if card and not cluster.fabric else []), *others)


def _list_memory_sizes(device_name: str) -> list[str]:
    """Return the same GPU with much more or less memory, as the A100 and H20 are sold.

    >>> _list_memory_sizes("a100-sxm4-80gb"), _list_memory_sizes("h100-sxm5-80gb")
    (['a100-sxm4-40gb'], [])
    """
    board = device_name.rpartition("-")[0]
    sizes = {
        name: int(match[1])
        for name in catalogue.device_names()
        if (match := re.fullmatch(rf"{re.escape(board)}-(\d+)gb", name))
    }
    if device_name not in sizes:
        return []
    ratios = {name: size / sizes[device_name] for name, size in sizes.items()}
    return [name for name, ratio in ratios.items() if max(ratio, 1 / ratio) >= _MIN_MEMORY_RATIO]


def _list_software(plan: ResolvedPlan, assumption: Assumption) -> Sequence[Any]:
    devices = plan.cluster.list_devices()
    match assumption.key, assumption.value:
        case "training.library", None:
            return USUAL_LIBRARIES
        case "model.kernels", "huggingface" | "huggingface-autocast" | "eager" | "fused-norm":
            return ("liger", "compiled") if plan.traits.runs_hf_trainer else ("compiled",)
        case "model.quantization", "none":
            return (plan.built_model.dequantized_from,)
        case "model.quantization", _:
            return ("none",)
        case "model.attention", "materialized" | "masked" if all("bf16" in d.peak for d in devices):
            return () if has_kernel_limits(plan.source, plan.built_model) else ("flash",)
        case "training.moe_dispatcher", _:
            others = list_other_dispatchers(plan.source, plan.built_cluster)
            return [name for name in _DISPATCHERS_BY_USE if name in others]
        case "training.attention_kernel", _:
            return _list_attention_kernels(plan)
        case "parallelism.zero", _ if assumption.origin != "library":
            return (3, 2) if assumption.origin == "guess" else (0,)
    return ()


def _list_attention_kernels(plan: ResolvedPlan) -> list[str]:
    """Return the attention kernels of all GPUs, first those that another release would select."""
    own, *others = (
        attention_kernels(d, plan.training.precision) for d in plan.cluster.list_devices()
    )
    available = tuple(kernel for kernel in own if all(kernel in each for each in others))
    if has_kernel_limits(plan.source, plan.built_model):
        available = tuple(each for each in available if each not in FLASH_PACKAGE_KERNELS)
    likely = ["flash-2"]  # the most widespread; the others are listed fastest first
    if calls_sdpa(plan.source, plan.profile):
        calls = list_attention_calls(plan.built_model)
        # Before SDPA preferred cuDNN, it gave these calls to its memory-efficient kernel.
        needs_efficient = any(call.has_mask or not call.fits_sdpa_flash for call in calls)
        likely = ["cudnn", "efficient" if needs_efficient else "flash-2"]
    return list(dict.fromkeys(each for each in (*likely, *available) if each in available))


def _knows_only_gpu_count(plan: ResolvedPlan, key: str) -> bool:
    """Return whether an import guessed a key to split a known number of GPUs into nodes."""
    guesses = plan.source.imported.guesses if plan.source.imported else ()
    # The format of `[imported]` records this only as the reason of the guess.
    reason = describe_unknown_nodes(plan.world_size)
    return any((guess.key, guess.reason) == (key, reason) for guess in guesses)
