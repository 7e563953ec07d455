"""The layouts of a job on a given number of nodes.

A layout is chosen in three steps, which the estimates follow: how a layer is computed
(`LayerLayout`), the pipeline, and the sharding of model states. Only the arithmetic is
checked here. The plan validator has the last word on every layout that is predicted.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from functools import cache
from itertools import product
from math import isqrt
from operator import attrgetter
from typing import Any, NamedTuple, TypeVar

from rehearsal.simulator.analyses.search.choices import context_methods, module_sets
from rehearsal.simulator.analyses.search.layout import KEYS, Layout, changes, layout_of, num_workers
from rehearsal.simulator.analyses.search.request import Request
from rehearsal.simulator.planning.building import divided
from rehearsal.simulator.planning.gradient_formats import settled_formats
from rehearsal.simulator.planning.libraries import unsupported, with_library
from rehearsal.simulator.planning.nvlink_domains import domain_nodes
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.rules.splits import tensor_faults
from rehearsal.simulator.planning.rules.tokens import context_faults, num_experts
from rehearsal.simulator.planning.tables.index import ParallelismSection
from rehearsal.simulator.planning.tables.value_types import ORDERS, RECOMPUTED
from rehearsal.simulator.planning.text.overrides import overrides_from
from rehearsal.simulator.planning.text.reading import read_sections
from rehearsal.simulator.planning.workers import workers_on
from rehearsal.simulator.primitives.schedules.table import SCHEDULES, Shape, can_pair

T = TypeVar("T")

_MAX_CHUNKS = 32
_ANY_CHUNKS = 8  # more virtual stages than this must divide the layers almost evenly
_SHARD_STEP = 4  # between the shard group sizes of the first pass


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
    def of(cls, layout: Layout) -> LayerLayout:
        """Those fields of a layout."""
        return cls._make(_LAYER_FIELDS(layout))


_LAYER_FIELDS = attrgetter(*LayerLayout._fields)


@cache
def divisors(number: int) -> tuple[int, ...]:
    """All divisors, in ascending order."""
    small = [n for n in range(1, isqrt(number) + 1) if number % n == 0]
    return tuple(sorted({*small, *(number // n for n in small)}))


class Space:
    """Enumerates layouts within the kept keys and the plan's library.

    Under a relaxed scheme, `gpus` and `samples` are those of one worker.

    Fields:
        gpus: that a layout uses [1].
        samples: that they process in one step [1].
    """

    def __init__(self, request: Request, nodes: int) -> None:
        self._request, self._nodes = request, nodes
        plan = request.plan
        self._own, self._model = layout_of(plan), plan.build_model()
        self._heads = divided(self._model).get("heads", 1)
        self._workers = num_workers(plan, nodes)
        self.gpus = max(nodes * plan.cluster.devices_per_node // self._workers, 1)
        self.samples = max(plan.batch.global_ // self._workers, 1)
        self._tables = plan.model_dump(by_alias=True, exclude_unset=True, exclude_none=True)
        self._sections = self._worker_sections()
        cluster = plan.cluster.with_derived(nodes=nodes)
        hosts = 1 if plan.host_level_key else domain_nodes(cluster)
        self._domain = hosts * cluster.devices_per_node  # GPUs with a fast fabric
        self._templates: dict[tuple[object, ...], Plan] = {}
        self._pipelines: dict[LayerLayout, list[Layout]] = {}
        self._shardings: dict[tuple[object, ...], list[tuple[int, int | None]]] = {}
        self._values = self._layer_values()

    def _worker_sections(self) -> dict[str, Any]:
        """Sections of one worker, on identical nodes behind a non-blocking switch."""
        overrides = overrides_from({KEYS["nodes"]: self._nodes})
        sections = read_sections(self._tables, overrides)
        cluster = sections["cluster"]
        workers, network = workers_on(cluster, self._workers), cluster.network
        sections["cluster"] = cluster.with_derived(
            nodes=workers.nodes,
            devices_per_node=cluster.devices_per_node // workers.per_node,
            network=network and network.with_derived(topology="switch"),
        )
        sections["batch"] = sections["batch"].with_derived(global_=self.samples)
        return {**dict(self._request.plan), **sections}

    def _layer_values(self) -> dict[str, list[Any]]:
        """The values of each field of a `LayerLayout` that the model allows."""
        model, mesh = self._model, self._request.plan.parallelism
        methods = self._open("context_method", context_methods(self._request))
        modules = self._open("recompute_modules", module_sets(self._request))
        plains = [
            ParallelismSection(context_balanced=mesh.context_balanced).with_derived(
                context_method=method or "ring"
            )
            for method in methods
        ]
        plain = plains[0]
        degrees = divisors(self.gpus)
        modes = [
            mode
            for mode in RECOMPUTED
            if mode in {"none", "full"}
            or (modules if mode == "selective" else model.attention != "none")
        ]
        values: dict[str, Iterable[Any]] = {
            "tensor": (
                t
                for t in degrees
                if not any(tensor_faults(plain.with_derived(tensor=t), model, None))
            ),
            "context": (
                c
                for c in degrees
                if not all(
                    any(context_faults(each.with_derived(context=c), model, None))
                    for each in plains
                )
            ),
            "expert": divisors(num_experts(model) or 1),
            "expert_tensor": (None, 1),
            "sequence": (True, False),
            "micro": divisors(self.samples),
            "recompute": modes,
            "context_method": methods,
            "recompute_modules": modules,
        }
        return {name: self._open(name, each) for name, each in values.items()}

    def _open(self, name: str, values: Iterable[T]) -> list[T]:
        """`values`, or only the plan's own value if the field is kept."""
        is_kept = name in self._request.kept
        return [getattr(self._own, name)] if is_kept else list(values)

    def seeds(self) -> Iterator[LayerLayout]:
        """Starting points across the space, including those with the least memory."""
        values, node = self._values, self._domain
        tensors = {values["tensor"][0], _at_most(values["tensor"], node)}
        contexts = {_at_most(values["context"], c) for c in (1, node)}
        degrees = {*product(tensors, contexts)}
        degrees.add((values["tensor"][-1], values["context"][0]))
        for tensor in sorted(tensors):  # the fewest and the most context ranks that work
            usable = [
                c
                for c in values["context"]
                if any(self._usable(tensor, c, values["expert"], "full"))
            ]
            degrees.update((tensor, c) for c in (*usable[:1], *usable[-1:]))
        for tensor, context in sorted(degrees):
            for mode in (values["recompute"][0], values["recompute"][-1]):
                usable = list(self._usable(tensor, context, values["expert"], mode))
                yield from [each for each in usable if each.expert <= node][-1:]
                yield from usable[-1:]

    def _usable(
        self, tensor: int, context: int, experts: Iterable[int], mode: str
    ) -> Iterator[LayerLayout]:
        """For each EP degree, a layout with the smallest micro-batch, if any exists."""
        micro = self._values["micro"][0]
        mode = mode if mode in self._values["recompute"] else self._own.recompute
        for expert in experts:
            layer = LayerLayout(tensor, context, expert, None, False, micro, mode)
            yield from self._completed(layer)[:1]

    def _completed(self, layer: LayerLayout) -> list[LayerLayout]:
        """The usable combinations of the settings that depend on a layout's others."""
        names = ("sequence", "expert_tensor", "context_method", "recompute_modules")
        options = product(*(self._options(layer, name) for name in names))
        variants = (layer._replace(**dict(zip(names, x, strict=True))) for x in options)
        return [each for each in variants if self.pipelines(each)]

    def _options(self, layer: LayerLayout, name: str) -> list[Any]:
        """The values of a field, or only one where it has no effect on a layout."""
        if name == "context_method" and layer.context == 1:
            return [self._own.context_method]
        if name == "recompute_modules" and layer.recompute != "selective":
            return [None]
        return self._values[name]

    def neighbours(self, layer: LayerLayout) -> Iterator[LayerLayout]:
        """Layer layouts one step away.

        A step also trades one degree for another, or for the micro-batch size, so that
        a walk can follow the memory limit.
        """
        for name in ("tensor", "context", "expert", "micro", "recompute"):
            for direction in (1, -1):
                yield from self._step(layer, {name: direction})
        for one, other, sign in (
            ("tensor", "micro", 1),
            ("context", "micro", 1),
            ("recompute", "micro", 1),
            ("tensor", "context", -1),
            ("tensor", "expert", 1),
        ):
            for direction in (1, -1):
                yield from self._step(layer, {one: direction, other: sign * direction})
        for mode in (self._values["recompute"][0], self._values["recompute"][-1]):
            if self.pipelines(layer._replace(recompute=mode)):
                yield layer._replace(recompute=mode)
        yield from self._completed(layer)
        yield from self._multiples(layer)

    def _multiples(self, layer: LayerLayout) -> Iterator[LayerLayout]:
        """Layouts whose micro-batch is larger by a prime factor.

        The next larger size may divide the batch only under a deep pipeline. With 39
        samples per GPU, a walk would go from 13 to 16 and stop before it reaches 39.
        """
        for micro in self._values["micro"]:
            factor, rest = divmod(micro, layer.micro)
            larger = layer._replace(micro=micro)
            if not rest and len(divisors(factor)) == 2 and self.pipelines(larger):
                yield larger

    def _step(self, layer: LayerLayout, move: dict[str, int]) -> list[LayerLayout]:
        """The nearest usable layout in a direction, if there is one."""
        places = {name: self._values[name].index(getattr(layer, name)) for name in move}
        while True:
            places = {name: place + move[name] for name, place in places.items()}
            if not all(0 <= i < len(self._values[n]) for n, i in places.items()):
                return []
            moved = layer._replace(**{n: self._values[n][i] for n, i in places.items()})
            if (moved.tensor > 1) == (layer.tensor > 1) and self.pipelines(moved):
                return [moved]
            if variants := self._completed(moved):
                return variants[:1]

    def pipelines(self, layer: LayerLayout) -> list[Layout]:
        """A layout for each PP degree and rank order that can go with `layer`."""
        if layer not in self._pipelines:
            found = list(self._all_pipelines(layer)) if self._is_possible(layer) else []
            keys = (*LayerLayout._fields, "pipeline", "order")
            self._pipelines[layer] = [x for x in found if self.supports(x, keys)]
        return self._pipelines[layer]

    def _is_possible(self, layer: LayerLayout) -> bool:
        tensor, tokens = layer.tensor, self._model.tokens_per_sample
        if layer.sequence and (tensor == 1 or tokens % (tensor * layer.context)):
            return False
        if layer.expert_tensor and (not layer.sequence or layer.expert % tensor):
            return False
        for name in ("context_method", "recompute_modules"):
            if getattr(layer, name) not in self._options(layer, name):
                return False
        is_ulysses = layer.context_method == "ulysses"
        if is_ulysses and layer.context > 1 and self._heads % (tensor * layer.context):
            return False
        return self.gpus % (tensor * layer.context) == 0

    def _all_pipelines(self, layer: LayerLayout) -> Iterator[Layout]:
        rest = self.gpus // (layer.tensor * layer.context)
        node = self._domain
        for pipeline in self._open("pipeline", divisors(rest)):
            data, remainder = divmod(rest, pipeline)
            if remainder or self.samples % (data * layer.micro):
                continue
            total = data * self._workers
            layout = Layout(self._nodes, pipeline=pipeline, data=total, **layer._asdict())
            if (
                pipeline > self._most_stages
                or data * layer.context % layout.expert_ranks
                or total not in self._open("data", [total])
            ):
                continue
            is_placed = min(pipeline, data) > 1 and self.gpus > node > layer.tensor
            has_choice = is_placed and layer.context == layer.expert == 1
            for order in self._open("order", ORDERS if has_choice else ORDERS[:1]):
                yield layout._replace(order=order)

    @property
    def _most_stages(self) -> int:
        """The embedding and the head can each be a stage without a block [1]."""
        return len(self._model.layers)

    def microbatches(self, layout: Layout) -> int:
        """Micro-batches of one replica in a step [1]."""
        return self.samples * self._workers // (layout.micro * layout.data)

    def schedules(self, layout: Layout) -> Iterator[Layout]:
        """`layout` with each pipeline schedule and number of virtual stages."""
        pipeline, count = layout.pipeline, self.microbatches(layout)
        most = min(self._most_stages // pipeline, _MAX_CHUNKS)
        chunks = [
            v
            for v in range(2, most + 1)
            if v <= _ANY_CHUNKS or self._most_stages % (pipeline * v) <= 2
        ]
        for name in self._open("schedule", SCHEDULES if pipeline > 1 else ["1f1b"]):
            if SCHEDULES[name].allows(Shape(pipeline, count)):
                continue
            is_interleaved = name == "interleaved"
            found = [
                layout._replace(schedule=name, chunks=v)
                for v in self._open("chunks", chunks if is_interleaved else [1])
                if (v > 1) == is_interleaved
            ]
            if found and self.supports(found[0], ("schedule",)):
                for overlap in self._overlaps(found[0]):
                    yield from (x._replace(overlap_passes=overlap) for x in found)

    def _overlaps(self, layout: Layout) -> list[bool | None]:
        """Values of `overlap_passes` to try; it hides the all-to-alls of experts."""
        own = self._own.overlap_passes
        if not can_pair(layout.schedule, layout.pipeline):
            return [None]
        if "overlap_passes" in self._request.kept or SCHEDULES[layout.schedule].is_paired:
            return [own]
        plain = None if own else own
        can_gain = (own or layout.expert > 1) and self.microbatches(layout) > 1
        paired = layout._replace(overlap_passes=True)
        if can_gain and self.supports(paired, ("overlap_passes",)):
            return [plain, True]
        return [plain]

    def most_interleaved(self, layout: Layout) -> Layout:
        """`layout` with the most virtual stages and overlap; it need not be valid."""
        if layout.pipeline > 1:
            chunks = max(min(self._most_stages // layout.pipeline, _MAX_CHUNKS), 2)
            layout = layout._replace(schedule="interleaved", chunks=chunks)
        return layout._replace(overlap_passes=self._overlaps(layout)[-1])

    def shardings(self, layout: Layout) -> list[tuple[int, int | None]]:
        """The ZeRO stages and shard group sizes to try first with a layout."""
        key = (layout[:6], layout.expert_tensor)
        if key not in self._shardings:
            *groups, everyone = self._shard_groups(layout)
            node = self._domain // layout.tensor
            sizes = [_at_most(groups, max(node, 2))] if groups else []
            for size in groups:
                if size >= _SHARD_STEP * sizes[-1]:
                    sizes.append(size)
            self._shardings[key] = self._with_groups(layout, [everyone, *sizes])
        return self._shardings[key]

    def _shard_groups(self, layout: Layout) -> list[int]:
        """Sizes of groups that can shard the states; the last is all replicas."""
        replicas = layout.data * layout.context // self._workers
        sizes = (s for s in divisors(replicas) if s % layout.expert_ranks == 0)
        return [s for s in sizes if s > 1] or [1]

    def _with_groups(self, layout: Layout, groups: list[int]) -> list[tuple[int, int | None]]:
        """The supported pairs of a ZeRO stage and one of `groups`."""
        stages = self._open("zero", range(4) if max(groups) > 1 else [0])
        return [
            (zero, shard)
            for zero in stages
            for shard in self._open("shard", groups if zero else [None])
            if (shard is None) == (zero == 0)
            and (shard is None or shard in self._shard_groups(layout))
            and self.supports(layout._replace(zero=zero, shard=shard), ("zero", "shard"))
        ]

    def keeps_stages(self, layout: Layout) -> bool:
        """Whether a layout assigns blocks to stages as the kept keys require."""
        kept = self._request.kept & {"balance", "stages"}
        return all(getattr(layout, name) == getattr(self._own, name) for name in kept)

    def with_own_stages(self, layout: Layout) -> Layout:
        """`layout` with the plan's own way to assign blocks to stages."""
        if "balance" not in self._request.kept and not self._own.stages:
            return layout._replace(balance="time", stages=None)
        return layout._replace(balance=self._own.balance, stages=self._own.stages)

    def single_changes(self, layout: Layout) -> Iterator[Layout]:
        """Layouts with another value of one field; `stages` may need a new value."""
        everyone = self._shard_groups(layout)[-1]
        for zero, shard in self._with_groups(layout, self._shard_groups(layout)):
            if zero == layout.zero or shard in {None, layout.shard, everyone}:
                yield layout._replace(zero=zero, shard=shard)
        layer = LayerLayout.of(layout)
        others = [
            each
            for name, values in self._values.items()
            for value in values
            for each in self._with_value(layer, name, value)
        ]
        was_sharded_fully = layout.shard in {None, everyone}
        for other in dict.fromkeys([layer, *others]):
            for base in self.pipelines(other):
                is_same = (base.pipeline, base.order) == (layout.pipeline, layout.order)
                if not is_same and other != layer:
                    continue
                groups = self._shard_groups(base)
                is_full = was_sharded_fully or layout.shard not in groups
                shard = layout.shard and (groups[-1] if is_full else layout.shard)
                for each in self.schedules(base._replace(zero=layout.zero, shard=shard)):
                    if (
                        (is_same and other == layer)
                        or each.pipeline == 1
                        or (each.schedule, each.chunks) == (layout.schedule, layout.chunks)
                    ):
                        yield each

    def _with_value(self, layer: LayerLayout, name: str, value: Any) -> list[LayerLayout]:
        moved = layer._replace(**{name: value})
        if name == "tensor":
            return self._completed(moved)
        if name in {"context", "recompute"}:
            return [x for x in self._completed(moved) if x[:5] == moved[:5]]
        return [moved]

    def supports(self, layout: Layout, fields: Iterable[str]) -> bool:
        """Whether the library can launch a layout, as far as `fields` are concerned."""
        if not self._request.library:
            return True
        keys = {KEYS[name] for name in fields}
        return not any(fault.key in keys for fault in unsupported(self.sketch(layout)))

    def sketch(self, layout: Layout) -> Plan:
        """One worker's plan with a layout, built without validation for speed."""
        template = self.template(layout)
        data = layout.data // self._workers
        mesh = template.parallelism.with_derived(
            tensor=layout.tensor,
            pipeline=layout.pipeline,
            context=layout.context,
            data=data,
            expert=layout.expert,
            virtual_stages=layout.chunks,
            recompute=layout.recompute,
            balance=layout.balance,
            order=layout.order,
            expert_tensor=layout.expert_tensor,
            shard=layout.shard or data * layout.context,
            stages=layout.stages,
        )
        batch = template.batch.with_derived(micro=layout.micro)
        return template.model_copy(update={"parallelism": mesh, "batch": batch})

    def template(self, layout: Layout) -> Plan:
        """A plan with the library defaults that apply to a layout."""
        key = (
            *(layout.tensor > 1, layout.pipeline > 1, layout.expert > 1),
            *(
                layout.sequence,
                layout.zero,
                layout.schedule,
                layout.recompute == "full",
                layout.recompute == "selective",
            ),
            *(layout.context_method, layout.overlap_passes, layout.recompute_modules),
        )
        if key not in self._templates:
            plan = self._request.plan
            given = {
                name: value
                for name, value in changes(plan, layout).items()
                if name.startswith("parallelism.")
            }
            tables = {name: self._sections[name] for name in ("model", "batch", "cluster")}
            tables["parallelism"] = self._tables.get("parallelism", {})
            mesh = read_sections(tables, overrides_from(given))["parallelism"]
            sections = with_library({**self._sections, "parallelism": mesh})
            batch = sections["batch"].with_derived(micro=1)
            sections["training"] = settled_formats(sections["training"], batch, mesh)
            self._templates[key] = plan.model_copy(update=sections)
        return self._templates[key]


def _at_most(values: list[int], limit: int) -> int:
    """The largest of ascending `values` within `limit`, or else the first."""
    return max((value for value in values if value <= limit), default=values[0])
