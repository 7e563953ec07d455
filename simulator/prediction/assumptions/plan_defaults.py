"""List the assumptions that a plan alone shows: guesses, automatic choices and hardware."""

from __future__ import annotations

from collections.abc import Iterator

from rehearsal.simulator.planning.calibrated_settings import get_calibrated_settings
from rehearsal.simulator.planning.hardware.cluster_builder import build_cluster, with_one_device
from rehearsal.simulator.planning.hardware.node_devices import has_mixed_devices, node_device_names
from rehearsal.simulator.planning.hardware.nvlink_domains import nodes_per_domain
from rehearsal.simulator.planning.hardware.shm_transport import HOST_MEMORY_LINK_NAME
from rehearsal.simulator.planning.import_guesses import LINK_KEY, NICS_KEY
from rehearsal.simulator.planning.libraries.plan_defaults import library_defaults
from rehearsal.simulator.planning.network.nic_counts import count_node_nics
from rehearsal.simulator.planning.network.sites import count_sites
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.sections.imported import Guess
from rehearsal.simulator.planning.specs.outer_step import locate_outer_step
from rehearsal.simulator.planning.text.toml_writer import toml_comment
from rehearsal.simulator.prediction.assumptions.record import Assumption, format_settings
from rehearsal.simulator.prediction.collective_benchmark.plan import CollectivePlan
from rehearsal.units import format_quantity

_MEAN_LENGTH_KEY = "batch.mean_length"


def iter_guesses(plan: Plan) -> Iterator[Assumption]:
    """Yield the guesses of `simulate import` that the user has not yet confirmed."""
    if plan.imported is None:
        return
    guesses = list(plan.imported.guesses)
    length = plan.model.sequence_length
    # An import cannot write this guess into the plan, where it would let the lengths vary.
    if length and any(entry.key == _MEAN_LENGTH_KEY for entry in plan.imported.dropped):
        guesses.append(
            Guess(_MEAN_LENGTH_KEY, length, "samples are not packed, and may be shorter")
        )
    for guess in guesses:
        yield Assumption(guess.key, guess.value, "guess", describe_guess(guess))


def describe_guess(guess: Guess) -> str:
    """Return a guessed value with its reason."""
    # Comments have no control characters, which a terminal would interpret.
    return toml_comment(f"{format_settings({guess.key: guess.value})}: {guess.reason}")[2:]


def iter_calibrated_settings(plan: Plan) -> Iterator[Assumption]:
    """Yield the settings that the plan takes from the runs of its calibrated profile."""
    for key, value in get_calibrated_settings(dict(plan)).items():
        description = f"{format_settings({key: value})}, which explained the profile's runs"
        yield Assumption(key, value, "calibration", description)


def describe_micro_batch_size(low: int, high: int) -> str:
    """Describe the automatic micro-batch size of one plan, or its range over several."""
    sizes = f"{low} to {high}" if low < high else str(low)
    return f"micro-batch size {sizes}, chosen for speed and memory"


def iter_automatic_choices(plan: Plan) -> Iterator[Assumption]:
    """Yield what `resolve_plan` has chosen, and the defaults of a scheme with local steps."""
    parallelism = plan.parallelism
    sync = plan.synchronization
    micro = plan.batch.micro
    if not plan.is_written("batch.micro"):
        yield Assumption("batch.micro", micro, "automatic", describe_micro_batch_size(micro, micro))
    key = "parallelism.zero"
    # With a library, an unset ZeRO stage is that library's default and no choice of ours.
    if parallelism.zero and not (plan.is_written(key) or plan.training.library):
        scope = ""
        if parallelism.shard < parallelism.num_replicas:
            is_local = parallelism.shard * parallelism.tensor <= plan.cluster.gpus_per_node
            scope = " within each node" if is_local else f" in groups of {parallelism.shard}"
        description = f"{key} = {parallelism.zero}{scope}, the fastest layout that fits"
        yield Assumption(key, parallelism.zero, "automatic", description)

    # The defaults of schemes with local steps.
    key = "synchronization.period"
    if "period" in sync.spec.keys and not (plan.is_written(key) or sync.is_function):
        yield Assumption(key, 1, "default", f"{key} = 1, so {sync.scheme} averages in every step")
    key = "synchronization.outer_step"
    location = locate_outer_step(plan)
    if sync.all_reduces_parameters and not (plan.is_written(key) or sync.by_layer):
        place = (
            "on the GPU with a backup on the host, as in torchft"
            if location != "device"
            else "on the device"
        )
        yield Assumption(key, location, "default", f"the outer step runs {place} ({key})")
    key = "synchronization.workers"
    if sync.workers and not plan.is_written(key):
        is_equal = sync.workers == count_sites(plan.cluster)
        reason = (
            "one per site" if is_equal else "the fewest of equal size that each lie at one site"
        )
        yield Assumption(key, sync.workers, "default", f"{key} = {sync.workers}, {reason}")

    # What was switched on because the plan did not fit.
    key = "parallelism.recompute"
    if parallelism.recompute == "full" and _is_chosen(plan, key):
        description = f"full activation checkpointing ({key}), to avoid OOM"
        yield Assumption(key, "full", "automatic", description)
    key = "training.offload_activations"
    if plan.training.offload_activations and _is_chosen(plan, key):
        description = f"activations offloaded to the host ({key}), to avoid OOM"
        yield Assumption(key, True, "automatic", description)


def _is_chosen(plan: Plan, key: str) -> bool:
    """Return whether neither the plan, its library nor its profile sets a key."""
    defaults = library_defaults(dict(plan)) | get_calibrated_settings(dict(plan))
    return not plan.is_written(key) and key not in defaults


def iter_default_hardware(plan: Plan | CollectivePlan) -> Iterator[Assumption]:
    """Yield the links that were taken from the GPU's usual node."""
    cluster = plan.cluster
    network = plan.cluster.network
    nodes = [cluster]
    if has_mixed_devices(cluster):
        nodes = [with_one_device(cluster, name) for name in sorted(set(node_device_names(cluster)))]
    if cluster.fabric and not (cluster.topology_file or plan.is_written("cluster.fabric")):
        fabrics = dict.fromkeys(each.fabric for each in nodes if each.fabric)
        description = f"{' or '.join(fabrics)} within a node"
        yield Assumption("cluster.fabric", cluster.fabric, "hardware", description)
    is_by_host = isinstance(plan, Plan) and plan.host_level_key
    num_domain_nodes = 1 if is_by_host else nodes_per_domain(cluster)
    if num_domain_nodes > 1 and cluster.nvlink_domain is None:
        size = num_domain_nodes * cluster.gpus_per_node
        description = f"NVLink domains of {size} GPUs across nodes (cluster.nvlink_domain)"
        yield Assumption("cluster.nvlink_domain", size, "hardware", description)
    without_p2p = [
        each.device
        for each in nodes
        if each.peer_to_peer is None and each.gpus_per_node > 1
        if build_cluster(each).fabric.name == HOST_MEMORY_LINK_NAME
    ]
    if without_p2p:
        description = f"no P2P on {' and '.join(without_p2p)}: traffic goes through host memory"
        yield Assumption("cluster.peer_to_peer", False, "hardware", description)
    if network is None or cluster.topology_file:
        return
    num_nics = network.nics_per_node
    description = f"{num_nics} {network.link} {'NIC' if num_nics == 1 else 'NICs'}"
    if network.bandwidth:
        description += f" of {format_quantity(network.bandwidth, 'B/s')}"
    nics = count_node_nics(cluster)
    description += " per cable" if nics and nics.most_cables > 1 else " per node"

    # The link and the number of NICs form one assumption. Its key is that of the number if the user
    # has chosen a link or a bandwidth.
    has_link = plan.is_written("cluster.network") and plan.is_written(LINK_KEY)
    has_choice = cluster.nodes > 1 and cluster.gpus_per_node > 1
    if has_choice and (has_link or network.bandwidth) and not plan.is_written(NICS_KEY):
        yield Assumption(NICS_KEY, num_nics, "hardware", description)
    elif not has_link:
        yield Assumption(LINK_KEY, network.link, "hardware", description)
