"""The search space: the layouts of a job on a given number of nodes.

A layout is chosen in three steps: the layout of one layer (`LayerLayout`), the pipeline, and the
sharding of model states. This module checks only divisibility. The plan validator checks every
layout that is predicted.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator
from itertools import product
from math import isqrt
from operator import attrgetter
from typing import Any, NamedTuple, TypeVar

from rehearsal.models.transformer_layers.selective_recompute import has_recompute_module
from rehearsal.simulator.analyses.search.parallel_layout import (
    LAYOUT_KEYS,
    Layout,
    get_layout,
    layout_overrides,
    num_workers,
)
from rehearsal.simulator.analyses.search.replica_kinds import ReplicaKinds
from rehearsal.simulator.analyses.search.request import SearchRequest
from rehearsal.simulator.planning.hardware.node_devices import list_node_kinds
from rehearsal.simulator.planning.hardware.nvlink_domains import nodes_per_domain
from rehearsal.simulator.planning.libraries.launchable_splits import list_launchable_balances
from rehearsal.simulator.planning.libraries.plan_defaults import with_library_defaults
from rehearsal.simulator.planning.libraries.registry import resolve_library
from rehearsal.simulator.planning.lockstep import count_lockstep_replicas
from rehearsal.simulator.planning.model_setup.model_builder import (
    count_recurrent_heads,
    has_attention,
    tp_sharded_dimensions,
)
from rehearsal.simulator.planning.model_setup.moe_dispatcher import with_moe_dispatcher
from rehearsal.simulator.planning.network.sites import count_shares, find_period
from rehearsal.simulator.planning.network.worker_layout import even_worker_layout
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.precision.gradient_precision import resolve_gradient_precision
from rehearsal.simulator.planning.rules.batch_balance import (
    BATCH_BALANCE_KEY,
    find_microbatch_steps,
)
from rehearsal.simulator.planning.rules.cluster import check_group_nodes, check_stragglers
from rehearsal.simulator.planning.rules.context_expert_parallelism import (
    check_context_parallelism,
    num_experts,
)
from rehearsal.simulator.planning.rules.parallel_sizes import check_tensor_parallelism
from rehearsal.simulator.planning.sections.cluster import ClusterSection
from rehearsal.simulator.planning.sections.parallelism import ParallelismSection
from rehearsal.simulator.planning.sections.value_types import RANK_ORDERS, RECOMPUTE_MODES
from rehearsal.simulator.planning.text.overrides import overrides_from_mapping
from rehearsal.simulator.planning.text.parser import parse_sections
from rehearsal.simulator.primitives.schedules.registry import (
    SCHEDULES,
    ScheduleConfig,
    can_overlap_passes,
)
from rehearsal.topologies.graphs.topology_registry import SWITCHED_FAMILIES
from rehearsal.units import Count, Ratio

T = TypeVar("T")

_NARROW_SLACK: Ratio = 1.01  # see `SearchSpace.neighbour_slack`
_HOST_BOUND_FACTOR = 4  # on the smallest micro-batch; only a start, which local search improves
_MAX_CHUNKS = 32
_MAX_UNEVEN_CHUNKS = 8  # more virtual stages than this must divide the layers almost evenly
_SHARD_SIZE_RATIO = 4  # between the shard group sizes that are tried first
_ROUGH_SCHEDULES = ("1f1b", "interleaved", "zb-v")
_ROUGH_CHUNK_COUNTS = (2, 4)

_MODULE_SETS = (
    ("layernorm", "mla_up_proj", "moe_act"),  # no large GEMM and no collective
    ("layernorm", "mla_up_proj", "mlp", "moe"),
)


def candidate_context_methods(request: SearchRequest) -> list[str | None]:
    """Return the plan's context parallelism method and its alternatives: Ulysses or ring."""
    user_method = get_layout(request.plan).context_method
    if request.plan.parallelism.layers:  # per-layer overrides inherit the method
        return [user_method]
    if user_method is None and request.plan.parallelism.context_method == "all-gather":
        # A library's default must not hide the ring, but a rough search has no work to spare.
        return [None, "ulysses"] if request.is_rough else [None, "ring", "ulysses"]
    return [user_method, "ring" if user_method == "ulysses" else "ulysses"]


def candidate_recompute_modules(request: SearchRequest) -> list[tuple[str, ...] | None]:
    """Return the values of `recompute_modules` to try; None is the default.

    The plan's value comes first. A search restricted to a library also tries the modules that are
    cheap to recompute, with and without the feed-forward block.
    """
    model = request.resolved.built_model
    user_modules = request.plan.parallelism.recompute_modules
    candidates: list[tuple[str, ...] | None] = (
        [user_modules] if user_modules or has_attention(model) else []
    )
    if not request.library or "recompute" in request.pinned or model.shape is None:
        return candidates
    attention_modules = ("core_attn",) if has_attention(model) else ()
    module_sets = (
        [name for name in module_set if has_recompute_module(model, name)]
        for module_set in _MODULE_SETS
    )
    candidates += [(*attention_modules, *names) for names in module_sets if names]
    return list(dict.fromkeys(candidates))


class LayerLayout(NamedTuple):
    """The fields of a `Layout` that decide the time and memory of one layer."""

    tensor: int
    context: int
    expert: int
    expert_tensor: int | None
    sequence: bool
    micro: int
    recompute: str
    context_method: str | None = None
    recompute_modules: tuple[str, ...] | None = None

    @classmethod
    def from_layout(cls, layout: Layout) -> LayerLayout:
        """Extract the layer-level fields of a layout."""
        return cls._make(get_layer_fields(layout))


get_layer_fields = attrgetter(*LayerLayout._fields)
"""Returns a plain tuple that equals a layout's `LayerLayout`, and is faster to create."""
_TEMPLATE_FIELDS = attrgetter(
    "sequence", "zero", "schedule", "context_method", "overlap_passes", "recompute_modules"
)
_PIPELINE_FIELDS = attrgetter("pipeline", "order", "site_axis", "batch_balance")


def divisors(number: int) -> tuple[int, ...]:
    """Return all divisors in ascending order."""
    small = [n for n in range(1, isqrt(number) + 1) if number % n == 0]
    return tuple(sorted({*small, *(number // n for n in small)}))


class SearchSpace:
    """Enumerates the parallel layouts that the user's fixed keys and training library allow.

    Under an asynchronous or local-update scheme, `num_gpus` and `batch_size` are those of one
    worker.

    Fields:
        has_valid_nodes: False if the node count contradicts the plan's groups or stragglers.
        replica_kinds: Where the replicas of a synchronous job on unequal nodes run; else None.
    """

    neighbour_slack: Ratio = 1.07  # a layout this much slower may still have a faster neighbour

    def __init__(self, request: SearchRequest, nodes: int) -> None:
        self._request = request
        self.nodes = nodes
        self.is_rough = request.is_rough
        if request.is_rough or request.seeds:
            self.neighbour_slack = _NARROW_SLACK
        plan = request.plan
        self._user_layout = get_layout(plan)
        for name in plan.parallelism.written_sizes:  # a kept "all" follows the node count
            size = getattr(plan.parallelism, name) * nodes // plan.cluster.nodes
            self._user_layout = self._user_layout._replace(**{name: max(size, 1)})
        self.model = request.resolved.built_model
        self._num_heads = tp_sharded_dimensions(self.model).get("heads", 1)
        self._num_workers = num_workers(plan, nodes)
        cluster = self._select_trainer_gpus(plan.cluster.with_derived(nodes=nodes))
        self.num_gpus = max(cluster.num_devices // self._num_workers, 1)
        topology = cluster.network.topology if cluster.network else "switch"
        self.is_behind_switches = topology in {"switch", *SWITCHED_FAMILIES}
        self.batch_size = max(plan.batch.global_ // self._num_workers, 1)
        self._tables = plan.model_dump(by_alias=True, exclude_unset=True, exclude_none=True)
        self._sections = self._worker_sections()
        num_domain_nodes = 1 if plan.host_level_key else nodes_per_domain(cluster)
        self._domain_size = num_domain_nodes * cluster.gpus_per_node  # GPUs with a fast fabric
        library = request.library and resolve_library(request.library, plan.training.tool)
        self._support = library.support if library else None
        self._templates: dict[tuple[object, ...], Plan] = {}
        self._pipelines: dict[LayerLayout, list[Layout]] = {}
        self._shardings: dict[tuple[object, ...], list[tuple[int, int | None]]] = {}
        self._values = self._layer_values()
        self.replica_kinds: ReplicaKinds | None = None
        resized = self._sections["cluster"]
        self.has_valid_nodes = self._num_workers > 1 or _has_valid_nodes(resized)
        if self._num_workers == 1 and self.has_valid_nodes and resized.has_unequal_nodes:
            self.replica_kinds = ReplicaKinds(list_node_kinds(resized), resized.gpus_per_node)
        self._even_balance = self._user_layout.batch_balance and "even"
        self._batch_balances = self._list_batch_balances()
        self._has_free_replicas: dict[tuple[object, ...], bool] = {}
        self._microbatch_steps: dict[tuple[str, int], tuple[int, int]] = {}

    @property
    def request(self) -> SearchRequest:
        """The search whose layouts these are."""
        return self._request

    def _list_batch_balances(self) -> list[str | None]:
        """Return the values of `batch.balance` that the user and the library allow."""
        balances = [self._even_balance]
        request = self._request
        if self._even_balance and (
            not request.library or BATCH_BALANCE_KEY in list_launchable_balances(request.plan)
        ):
            balances.append("time")
        return self._unless_pinned("batch_balance", balances)

    def _select_trainer_gpus(self, cluster: ClusterSection) -> ClusterSection:
        return cluster

    def _worker_sections(self) -> dict[str, Any]:
        """Return one worker's plan sections, on identical nodes and a non-blocking network."""
        changes = {}
        if self._request.plan.cluster.gpus is None:
            changes[LAYOUT_KEYS["nodes"]] = self.nodes
        sections = parse_sections(self._tables, overrides_from_mapping(changes), Plan.kind)
        cluster = self._select_trainer_gpus(sections["cluster"])
        # With more workers than GPUs, every layout is rejected later as invalid.
        worker_layout = even_worker_layout(cluster, min(self._num_workers, cluster.num_devices))
        network = cluster.network
        sections["cluster"] = cluster.with_derived(
            nodes=worker_layout.nodes_per_worker,
            gpus_per_node=cluster.gpus_per_node // worker_layout.workers_per_node,
            network=network and network.with_derived(topology="switch"),
            sites=cluster.sites if self._num_workers == 1 else None,
        )
        sections["batch"] = sections["batch"].with_derived(global_=self.batch_size)
        return {**dict(self._request.plan), **sections}

    def _layer_values(self) -> dict[str, list[Any]]:
        """Return the values that the model allows for each field of a `LayerLayout`."""
        model = self.model
        parallelism = self._request.plan.parallelism
        cp_methods = self._unless_pinned("context_method", candidate_context_methods(self._request))
        recompute_module_sets = self._unless_pinned(
            "recompute_modules", candidate_recompute_modules(self._request)
        )
        base_sections = [
            ParallelismSection(context_balanced=parallelism.context_balanced).with_derived(
                context_method=method or "ring"
            )
            for method in cp_methods
        ]
        parallel_sizes = divisors(self.num_gpus)
        recompute_modes = [
            mode
            for mode in RECOMPUTE_MODES
            if mode in {"none", "full"}
            or (recompute_module_sets if mode == "selective" else model.attention != "none")
        ]
        if not self._request.library and "elementwise" in recompute_modes:
            recompute_modes.remove("elementwise")  # only one library could launch the winner
        values_by_field: dict[str, Iterable[Any]] = {
            "tensor": (
                tp
                for tp in parallel_sizes
                if not any(
                    check_tensor_parallelism(base_sections[0].with_derived(tensor=tp), model, None)
                )
            ),
            "context": (
                cp
                for cp in parallel_sizes
                if not all(
                    any(check_context_parallelism(section.with_derived(context=cp), model, None))
                    for section in base_sections
                )
            ),
            "expert": divisors(num_experts(model) or 1),
            "expert_tensor": (None, 1),
            "sequence": (True, False),
            "micro": divisors(self.batch_size),
            "recompute": recompute_modes,
            "context_method": cp_methods,
            "recompute_modules": recompute_module_sets,
        }
        return {
            name: self._unless_pinned(name, field_values)
            for name, field_values in values_by_field.items()
        }

    def _unless_pinned(self, name: str, values: Iterable[T]) -> list[T]:
        """Return `values`, or only the plan's value if the user keeps that layout field fixed."""
        is_pinned = name in self._request.pinned
        return [getattr(self._user_layout, name)] if is_pinned else list(values)

    def has_layer_values(self, layer_layout: LayerLayout) -> bool:
        """Whether each field of a layout has a value that this space tries."""
        fields = layer_layout._asdict().items()
        return all(value in self._field_values(layer_layout, name) for name, value in fields)

    def has_sizes(self, layout: Layout) -> bool:
        """Whether a layout is for this node count, and divides this batch."""
        batch_size = self.batch_size * self._num_workers
        num_shares = 1 if layout.batch_balance == "time" else layout.data
        return layout.nodes == self.nodes and batch_size % (num_shares * layout.micro) == 0

    def seeds(self) -> Iterator[LayerLayout]:
        """Yield diverse layouts to start local search from, including low-memory ones."""
        yield from self._iter_given_seeds()
        all_tp_sizes = self._values["tensor"]
        all_cp_sizes = self._values["context"]
        recompute_modes = self._values["recompute"]
        domain_size = self._domain_size
        tp_sizes = {all_tp_sizes[0], _largest_at_most(all_tp_sizes, domain_size)}
        cp_sizes = {_largest_at_most(all_cp_sizes, cp) for cp in (1, domain_size)}
        size_pairs = {*product(tp_sizes, cp_sizes), (all_tp_sizes[-1], all_cp_sizes[0])}
        for tp_size in sorted(tp_sizes):  # add the smallest and largest usable CP size
            usable = [
                cp
                for cp in all_cp_sizes
                if any(self._iter_valid_layer_layouts(tp_size, cp, "full"))
            ]
            size_pairs.update((tp_size, cp) for cp in (*usable[:1], *usable[-1:]))
        for tp_size, cp_size in sorted(size_pairs):
            for mode in (recompute_modes[0], recompute_modes[-1]):
                layouts = list(self._iter_valid_layer_layouts(tp_size, cp_size, mode))
                yield from [seed for seed in layouts if seed.expert <= domain_size][-1:]
                yield from layouts[-1:]
        if self.replica_kinds:
            yield from self._iter_host_bound_seeds()

    def _iter_host_bound_seeds(self) -> Iterator[LayerLayout]:
        """Yield a layout with larger micro-batches, which full recomputation makes room for.

        Where the host limits the smallest micro-batch, a faster GPU gains nothing, and the steps
        of local search towards a larger one are all slower or OOM.
        """
        sizes = self._values["micro"]
        micro = _largest_at_most(sizes, _HOST_BOUND_FACTOR * sizes[0])
        smallest = self._values["tensor"][0], self._values["context"][0]
        for seed in self._iter_valid_layer_layouts(*smallest, "full"):
            if seed.expert == 1 and self.pipelines(larger := seed._replace(micro=micro)):
                yield larger

    def _iter_given_seeds(self) -> Iterator[LayerLayout]:
        """Yield the request's seeds, each with the largest valid micro-batch up to its own."""
        for seed in map(LayerLayout.from_layout, self._request.seeds):
            for micro in reversed(self._values["micro"]):
                variant = seed._replace(micro=micro)
                if (
                    micro <= seed.micro
                    and self.has_layer_values(variant)
                    and self.pipelines(variant)
                ):
                    yield variant
                    break

    def _iter_valid_layer_layouts(
        self, tp_size: int, cp_size: int, mode: str
    ) -> Iterator[LayerLayout]:
        """Yield a valid layout with the smallest micro-batch for each EP size."""
        micro_batch_size = self._values["micro"][0]
        mode = mode if mode in self._values["recompute"] else self._user_layout.recompute
        for ep_size in self._values["expert"]:
            layer_layout = LayerLayout(
                tp_size, cp_size, ep_size, None, False, micro_batch_size, mode
            )
            yield from self._valid_variants(layer_layout)[:1]

    def _valid_variants(self, layer_layout: LayerLayout) -> list[LayerLayout]:
        """Return `layer_layout` with each valid SP, expert TP, CP and recompute option."""
        field_names = ("sequence", "expert_tensor", "context_method", "recompute_modules")
        options = product(*(self._field_values(layer_layout, name) for name in field_names))
        tp_size, cp_size, ep_size, _, _, micro, recompute, _, _ = layer_layout
        variants = (
            LayerLayout(tp_size, cp_size, ep_size, expert_tensor, has_sp, micro, recompute, *rest)
            for has_sp, expert_tensor, *rest in options
        )
        return [variant for variant in variants if self.pipelines(variant)]

    def _field_values(self, layer_layout: LayerLayout, name: str) -> list[Any]:
        """Return the values to try for a layout field, or just one if it has no effect."""
        if name == "context_method" and layer_layout.context == 1:
            return [self._user_layout.context_method]
        if name == "recompute_modules" and layer_layout.recompute != "selective":
            return [None]
        return self._values[name]

    def neighbours(self, layer_layout: LayerLayout) -> Iterator[LayerLayout]:
        """Yield the layouts with the next larger or smaller TP, CP, EP, micro-batch or recompute.

        A step can also trade one parallel size for another, or for the micro-batch size, so that
        local search can follow the memory limit.
        """
        for name in ("tensor", "context", "expert", "micro", "recompute"):
            for direction in (1, -1):
                yield from self._nearest_in_direction(layer_layout, {name: direction})
        for first_field, second_field, sign in (
            ("tensor", "micro", 1),
            ("context", "micro", 1),
            ("recompute", "micro", 1),
            ("tensor", "context", -1),
            ("tensor", "expert", 1),
        ):
            for direction in (1, -1):
                yield from self._nearest_in_direction(
                    layer_layout, {first_field: direction, second_field: sign * direction}
                )
        for mode in (self._values["recompute"][0], self._values["recompute"][-1]):
            if self.pipelines(changed := layer_layout._replace(recompute=mode)):
                yield changed
        yield from self._valid_variants(layer_layout)
        yield from self._iter_batch_multiples(layer_layout)

    def _iter_batch_multiples(self, layer_layout: LayerLayout) -> Iterator[LayerLayout]:
        """Yield layouts whose micro-batch is larger by a prime factor.

        The next larger size may divide the batch only with a deep pipeline. With 39 samples per
        GPU, local search would go from 13 to 16 and never reach 39.
        """
        for micro_batch_size in self._values["micro"]:
            factor, remainder = divmod(micro_batch_size, layer_layout.micro)
            larger = layer_layout._replace(micro=micro_batch_size)
            # A prime has exactly two divisors.
            if not remainder and len(divisors(factor)) == 2 and self.pipelines(larger):
                yield larger

    def _nearest_in_direction(
        self, layer_layout: LayerLayout, direction: dict[str, int]
    ) -> list[LayerLayout]:
        """Return the nearest valid layout when fields move by `direction` (+1 or -1), if any."""
        indices = {
            name: self._values[name].index(getattr(layer_layout, name)) for name in direction
        }
        while True:
            indices = {name: index + direction[name] for name, index in indices.items()}
            if not all(0 <= i < len(self._values[name]) for name, i in indices.items()):
                return []
            changed = layer_layout._replace(
                **{name: self._values[name][i] for name, i in indices.items()}
            )
            # Turning TP on or off changes which dependent settings, such as SP, are valid.
            if (changed.tensor > 1) == (layer_layout.tensor > 1) and self.pipelines(changed):
                return [changed]
            if variants := self._valid_variants(changed):
                return variants[:1]

    def pipelines(self, layer_layout: LayerLayout) -> list[Layout]:
        """Return a layout for each PP size, rank order, site axis and batch balance that suits."""
        if layer_layout not in self._pipelines:
            layouts = self._iter_pipelines(layer_layout) if self._is_possible(layer_layout) else ()
            keys = (*LayerLayout._fields, "pipeline", "order")
            self._pipelines[layer_layout] = [
                layout for layout in layouts if self.supports(layout, keys)
            ]
        return self._pipelines[layer_layout]

    def _is_possible(self, layer_layout: LayerLayout) -> bool:
        if not self.has_valid_nodes:
            return False
        tp_size, cp_size, ep_size = layer_layout[:3]
        has_sp = layer_layout.sequence
        tokens = self.model.tokens_per_sample
        if has_sp and (tp_size == 1 or tokens % (tp_size * cp_size)):
            return False
        if layer_layout.expert_tensor and (not has_sp or ep_size % tp_size):
            return False
        for name in ("context_method", "recompute_modules"):
            if getattr(layer_layout, name) not in self._field_values(layer_layout, name):
                return False
        is_ulysses = layer_layout.context_method == "ulysses"
        if is_ulysses and cp_size > 1 and self._num_heads % (tp_size * cp_size):
            return False
        if cp_size > 1 and count_recurrent_heads(self.model) % (tp_size * cp_size):
            return False
        return self.num_gpus % (tp_size * cp_size) == 0

    def _iter_pipelines(self, layer_layout: LayerLayout) -> Iterator[Layout]:
        remaining_gpus = self.num_gpus // (layer_layout.tensor * layer_layout.context)
        domain_size = self._domain_size
        for pp_size in self._unless_pinned("pipeline", divisors(remaining_gpus)):
            dp_size, remainder = divmod(remaining_gpus, pp_size)
            if remainder or self.batch_size < dp_size * layer_layout.micro:
                continue
            is_divisible = self.batch_size % (dp_size * layer_layout.micro) == 0
            if not is_divisible and "time" not in self._batch_balances:
                continue
            global_dp_size = dp_size * self._num_workers
            layout = Layout(
                self.nodes, pipeline=pp_size, data=global_dp_size, **layer_layout._asdict()
            )
            if (
                pp_size > self._max_stages
                or dp_size * layer_layout.context % layout.expert_ranks
                or global_dp_size not in self._unless_pinned("data", [global_dp_size])
            ):
                continue
            # The rank order decides whether PP or DP gets the rest of the fast domain, and whether
            # the stages or the replicas differ in their GPUs.
            matters = self.num_gpus > domain_size > layout.tensor or self.replica_kinds
            has_choice = matters and min(pp_size, dp_size) > 1
            has_choice = has_choice and layout.context == layout.expert == 1
            orders = RANK_ORDERS if has_choice else RANK_ORDERS[:1]
            for order in self._unless_pinned("order", orders):
                ordered = layout._replace(order=order)
                for axis in self._unless_pinned("site_axis", self._site_axes(ordered)):
                    placed = ordered._replace(site_axis=axis, batch_balance=self._even_balance)
                    if is_divisible and self._even_balance in self._batch_balances:
                        yield placed
                    if "time" in self._batch_balances and self._tries_balance(placed, is_divisible):
                        yield placed._replace(batch_balance="time")

    def _tries_balance(self, layout: Layout, is_divisible: bool) -> bool:
        """Whether a balanced batch is valid, and not just the even batch that is tried anyway."""
        if self.batch_size % layout.micro or not self._allows_uneven_batch(layout):
            return False
        if not is_divisible or self._even_balance not in self._batch_balances:
            return True
        return bool(self.replica_kinds and len(self.replica_kinds.count_replicas(layout)) > 1)

    def _allows_uneven_batch(self, layout: Layout) -> bool:
        """Whether some replicas of a layout can run more micro-batches than others."""
        cache_key = (layout[:6], layout.expert_tensor, layout.zero, layout.shard)
        if cache_key not in self._has_free_replicas:
            plan = self.build_unvalidated_plan(layout)
            num_tied = count_lockstep_replicas(plan.parallelism, plan.training, self.model)
            dp_size = plan.parallelism.data
            self._has_free_replicas[cache_key] = num_tied < dp_size or dp_size == 1
        return self._has_free_replicas[cache_key]

    def get_microbatch_steps(self, layout: Layout) -> tuple[int, int]:
        """Return the fewest micro-batches that a layout's schedule runs, and the step to more."""
        cache_key = (layout.schedule, layout.pipeline)
        if cache_key not in self._microbatch_steps:
            parallelism = self._request.plan.parallelism.with_derived(
                schedule=layout.schedule, pipeline=layout.pipeline, virtual_stages=1
            )
            self._microbatch_steps[cache_key] = find_microbatch_steps(parallelism)
        return self._microbatch_steps[cache_key]

    def _count_fewest_microbatches(self, layout: Layout) -> int:
        """Return the fewest micro-batches of a replica in a balanced batch; 0 if none is valid."""
        fewest, step = self.get_microbatch_steps(layout)
        total = self.batch_size * self._num_workers // layout.micro
        return 0 if total % step or total < fewest * layout.data else fewest

    def list_balanced_variants(self, layout: Layout) -> list[Layout]:
        """Return a layout with the splits that only the engine finds, where they may be better."""
        variants = []
        has_unequal_nodes = self._request.plan.cluster.has_unequal_nodes
        # The engine's own stage partition breaks ties differently, and knows the exact memory.
        by_time = layout._replace(balance="time", stages=None)
        is_uneven = layout.stages or (has_unequal_nodes and layout.pipeline > 1)
        if is_uneven and self.respects_pinned_stages(by_time):
            variants.append(by_time)
        # No estimate knows the GPUs within an independent worker.
        has_replicas = layout.data > self._num_workers > 1
        if has_unequal_nodes and has_replicas and "time" in self._batch_balances:
            variants.append(layout._replace(batch_balance="time"))
        return variants

    def _site_axes(self, layout: Layout) -> list[str | None]:
        """Return the axes that can cross the sites; None gives each site consecutive ranks."""
        cluster = self._sections["cluster"]
        num_shares = count_shares(cluster)
        if num_shares == 1:
            return [None]
        parallelism = self._request.plan.parallelism.with_derived(
            tensor=layout.tensor, pipeline=layout.pipeline, order=layout.order
        )
        axes: list[str | None] = []
        for axis, size in (("pipeline", layout.pipeline), ("data", layout.data)):
            crossing = parallelism.with_derived(site_axis=axis)
            block_size = find_period(crossing, cluster.num_devices) // num_shares
            if size % num_shares == 0 and block_size % self._domain_size == 0:
                axes.append(axis)
        return axes or [None]

    @property
    def _max_stages(self) -> int:
        """The maximum number of pipeline stages; embedding and head can each form their own."""
        return len(self.model.layers)

    def count_microbatches(self, layout: Layout) -> int:
        """Return the number of micro-batches per replica and step; rounded down if they differ."""
        return self.batch_size * self._num_workers // (layout.micro * layout.data)

    def count_timed_microbatches(self, layout: Layout) -> Count:
        """Return the number of full micro-batches that a replica's work in a step amounts to."""
        if layout.batch_balance == "time":
            return self.batch_size * self._num_workers / (layout.micro * layout.data)
        return self.count_microbatches(layout)

    def schedules(self, layout: Layout) -> Iterator[Layout]:
        """Yield `layout` with each pipeline schedule and number of virtual stages."""
        pp_size = layout.pipeline
        num_microbatches = self.count_microbatches(layout)
        max_chunks = min(self._max_stages // pp_size, _MAX_CHUNKS)
        chunk_counts = [
            num_chunks
            for num_chunks in range(2, max_chunks + 1)
            if num_chunks <= _MAX_UNEVEN_CHUNKS or self._max_stages % (pp_size * num_chunks) <= 2
        ]
        names: Iterable[str] = (name for name in SCHEDULES if name != "naive")  # never faster
        if self.is_rough:
            names = _ROUGH_SCHEDULES
            chunk_counts = [count for count in chunk_counts if count in _ROUGH_CHUNK_COUNTS]
        for name in self._unless_pinned("schedule", names if pp_size > 1 else ["1f1b"]):
            if layout.batch_balance == "time":
                num_microbatches = self._count_fewest_microbatches(layout._replace(schedule=name))
                if not num_microbatches:
                    continue
            # A truthy result is the reason why the schedule cannot be used.
            if SCHEDULES[name].validate(ScheduleConfig(pp_size, num_microbatches)):
                continue
            is_interleaved = name == "interleaved"
            variants = [
                layout._replace(schedule=name, chunks=num_chunks)
                for num_chunks in self._unless_pinned(
                    "chunks", chunk_counts if is_interleaved else [1]
                )
                if (num_chunks > 1) == is_interleaved
            ]
            if variants and self.supports(variants[0], ("schedule",)):
                for overlap in self._overlap_options(variants[0]):
                    yield from (variant._replace(overlap_passes=overlap) for variant in variants)

    def _overlap_options(self, layout: Layout) -> list[bool | None]:
        """Return the values of `overlap_passes` to try, which can hide MoE all-to-alls."""
        user_value = self._user_layout.overlap_passes
        if not can_overlap_passes(layout.schedule, layout.pipeline):
            return [None]
        if (
            "overlap_passes" in self._request.pinned
            or SCHEDULES[layout.schedule].overlaps_by_default
        ):
            return [user_value]
        unpaired_value = None if user_value else user_value
        can_gain = (user_value or layout.expert > 1) and self.count_microbatches(layout) > 1
        paired = layout._replace(overlap_passes=True)
        if can_gain and self.supports(paired, ("overlap_passes",)):
            return [unpaired_value, True]
        return [unpaired_value]

    def with_max_interleaving(self, layout: Layout) -> Layout:
        """Return `layout` with the most virtual stages and overlapped passes; it may be invalid."""
        if layout.pipeline > 1:
            num_chunks = max(min(self._max_stages // layout.pipeline, _MAX_CHUNKS), 2)
            layout = layout._replace(schedule="interleaved", chunks=num_chunks)
        return layout._replace(overlap_passes=self._overlap_options(layout)[-1])

    def shardings(self, layout: Layout) -> list[tuple[int, int | None]]:
        """Return the ZeRO stages and shard group sizes to try first with a layout."""
        cache_key = (layout[:6], layout.expert_tensor, layout.site_axis, layout.batch_balance)
        if cache_key not in self._shardings:
            *shard_group_sizes, all_replicas = self._shard_group_sizes(layout)
            domain_size = self._domain_size // layout.tensor
            selected_sizes = (
                [_largest_at_most(shard_group_sizes, max(domain_size, 2))]
                if shard_group_sizes
                else []
            )
            for size in shard_group_sizes:
                if size >= _SHARD_SIZE_RATIO * selected_sizes[-1]:
                    selected_sizes.append(size)
            if layout.site_axis == "data":  # shard within each site
                site_size = all_replicas // count_shares(self._sections["cluster"])
                selected_sizes += {site_size} & {*shard_group_sizes} - {*selected_sizes}
            self._shardings[cache_key] = self._supported_shardings(
                layout, [all_replicas, *selected_sizes]
            )
        return self._shardings[cache_key]

    def _shard_group_sizes(self, layout: Layout) -> list[int]:
        """Return the possible shard group sizes; the last one spans all replicas."""
        num_replicas = layout.data * layout.context // self._num_workers
        sizes = (size for size in divisors(num_replicas) if size % layout.expert_ranks == 0)
        return [size for size in sizes if size > 1] or [1]

    def _supported_shardings(
        self, layout: Layout, groups: list[int]
    ) -> list[tuple[int, int | None]]:
        """Return the pairs of ZeRO stage and shard group size that the library supports."""
        zero_stages = self._unless_pinned("zero", range(4) if max(groups) > 1 else [0])
        shardings = [
            (zero, shard)
            for zero in zero_stages
            for shard in self._unless_pinned("shard", groups if zero else [None])
            if (shard is None) == (zero == 0)
            and (shard is None or shard in self._shard_group_sizes(layout))
            and self.supports(layout._replace(zero=zero, shard=shard), ("zero", "shard"))
        ]
        if layout.batch_balance != "time":
            return shardings
        return [
            (zero, shard)
            for zero, shard in shardings
            if self._allows_uneven_batch(layout._replace(zero=zero, shard=shard))
        ]

    def respects_pinned_stages(self, layout: Layout) -> bool:
        """Whether a layout keeps the plan's `balance` and `stages` where the user fixed them."""
        pinned = self._request.pinned & {"balance", "stages"}
        return all(getattr(layout, name) == getattr(self._user_layout, name) for name in pinned)

    def with_user_stages(self, layout: Layout) -> Layout:
        """Return `layout` with the plan's own way of assigning blocks to stages."""
        if "balance" not in self._request.pinned and not self._user_layout.stages:
            return layout._replace(balance="time", stages=None)
        return layout._replace(balance=self._user_layout.balance, stages=self._user_layout.stages)

    def single_changes(self, layout: Layout) -> Iterator[Layout]:
        """Yield layouts that differ from `layout` in one setting; `stages` may be stale."""
        # Change the shard group or the ZeRO stage. A new stage may also shard over all replicas.
        groups = self._shard_group_sizes(layout)
        all_replicas = groups[-1]
        for zero, shard in self._supported_shardings(layout, groups):
            if zero == layout.zero or shard in {None, layout.shard, all_replicas}:
                yield layout._replace(zero=zero, shard=shard)

        # Change one setting of the layers, or else the pipeline, or else the schedule.
        layer_layout = LayerLayout.from_layout(layout)
        changed_layer_layouts = [
            variant
            for name, values in self._values.items()
            for value in values
            for variant in self._with_value(layer_layout, name, value)
        ]
        was_sharded_fully = layout.shard in {None, all_replicas}
        for candidate in dict.fromkeys([layer_layout, *changed_layer_layouts]):
            for base_layout in self.pipelines(candidate):
                has_same_pipeline = _PIPELINE_FIELDS(base_layout) == _PIPELINE_FIELDS(layout)
                if not has_same_pipeline and candidate != layer_layout:  # these are two changes
                    continue
                # The DP size may have changed, so the shard group is kept only if it is still
                # valid and was not the whole DP group.
                shard_group_sizes = self._shard_group_sizes(base_layout)
                shard = layout.shard
                if shard and (was_sharded_fully or shard not in shard_group_sizes):
                    shard = shard_group_sizes[-1]
                # The schedule may differ only if nothing else does, or if no pipeline is left.
                for variant in self.schedules(base_layout._replace(zero=layout.zero, shard=shard)):
                    if (
                        (has_same_pipeline and candidate == layer_layout)
                        or variant.pipeline == 1
                        or (variant.schedule, variant.chunks) == (layout.schedule, layout.chunks)
                    ):
                        yield variant

    def _with_value(self, layer_layout: LayerLayout, name: str, value: Any) -> list[LayerLayout]:
        changed = layer_layout._replace(**{name: value})
        if name == "tensor":
            return self._valid_variants(changed)
        if name in {"context", "recompute"}:
            return [
                variant for variant in self._valid_variants(changed) if variant[:5] == changed[:5]
            ]
        return [changed]

    def supports(self, layout: Layout, fields: Collection[str]) -> bool:
        """Whether the training library supports the layout's values of the given `fields`."""
        if (support := self._support) is None:
            return True
        # Most answers are no, and need no plan.
        if (
            "schedule" in fields
            and layout.pipeline > 1
            and layout.schedule not in support.schedules
        ):
            return False
        if "recompute" in fields and layout.recompute not in support.recompute_modes:
            return False
        return support.allows(self.build_unvalidated_plan(layout), fields)

    def build_unvalidated_plan(self, layout: Layout) -> Plan:
        """Build one worker's plan for a layout, skipping validation for speed."""
        template = self.get_template(layout)
        dp_size = layout.data // self._num_workers
        parallelism = template.parallelism.with_derived(
            tensor=layout.tensor,
            pipeline=layout.pipeline,
            context=layout.context,
            data=dp_size,
            expert=layout.expert,
            virtual_stages=layout.chunks,
            recompute=layout.recompute,
            balance=layout.balance,
            order=layout.order,
            site_axis=layout.site_axis,
            expert_tensor=layout.expert_tensor,
            shard=layout.shard or dp_size * layout.context,
            stages=layout.stages,
        )
        batch = template.batch.with_derived(micro=layout.micro)
        sections = {"parallelism": parallelism, "batch": batch}
        sections |= {"training": template.training, "cluster": template.cluster}
        return template.model_copy(update=with_moe_dispatcher(sections))

    def get_template(self, layout: Layout) -> Plan:
        """Return a cached plan with the library defaults that apply to a layout."""
        # The key must hold every setting that a library's defaults can depend on.
        cache_key = (
            (layout.tensor > 1, layout.pipeline > 1, layout.expert > 1, layout.context > 1),
            (layout.recompute == "full", layout.recompute == "selective"),
            _TEMPLATE_FIELDS(layout),
        )
        template = self._templates.get(cache_key)
        if template is None:
            plan = self._request.plan
            overrides = {
                name: value
                for name, value in layout_overrides(plan, layout._replace(savers=())).items()
                if name.startswith("parallelism.")
            }
            config_sections = {name: self._sections[name] for name in ("model", "batch", "cluster")}
            config_sections["parallelism"] = self._tables.get("parallelism", {})
            parsed = parse_sections(config_sections, overrides_from_mapping(overrides), Plan.kind)
            parallelism = parsed["parallelism"]
            sections = with_library_defaults({**self._sections, "parallelism": parallelism})
            batch = sections["batch"].with_derived(micro=1)
            sections["training"] = resolve_gradient_precision(
                sections["training"], batch, parallelism
            )
            template = self._templates[cache_key] = plan.model_copy(update=sections)
        return template


def _has_valid_nodes(cluster: ClusterSection) -> bool:
    """Return whether a resized cluster has the nodes that its groups and stragglers name."""
    issues = list(check_stragglers(cluster))
    if cluster.groups:
        issues += check_group_nodes(cluster)
    return not any("cluster.nodes" in {issue.key, *issue.related_keys} for issue in issues)


def _largest_at_most(values: list[int], limit: int) -> int:
    """Return the largest of the sorted `values` within `limit`, or else the first."""
    return max((value for value in values if value <= limit), default=values[0])
