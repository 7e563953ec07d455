"""Small plans for property tests, and helpers that rescale their hardware."""

from dataclasses import fields, is_dataclass, replace
from typing import get_args, get_type_hints

from hypothesis import strategies as st

from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.prediction.freeze import freeze_plan
from rehearsal.simulator.prediction.results.step_prediction import simulate_timeline
from rehearsal.simulator.prediction.step.cost_model_builder import build_cost_model
from rehearsal.simulator.prediction.step.job import build_job

RECOMPUTE_MODES = ("none", "selective", "full")


def small_plan_sections(
    *,
    tensor=1,
    pipeline=1,
    data=1,
    schedule="1f1b",
    chunks=1,
    microbatches=2,
    micro=1,
    layers=None,
    hidden=64,
    heads=8,
    length=32,
    vocabulary=128,
    sequence=False,
    recompute="none",
    overlap=False,
    overlap_tensor=False,
    bucket="40 kB",
    per_node=None,
    precision="fp16",
    adapters=1,
    device="a100-sxm4-80gb",
):
    """Return a small GPT plan as a dict of config sections."""
    world_size = tensor * pipeline * data
    per_node = per_node or world_size
    return {
        "model": {
            "family": "gpt",
            "layers": layers or pipeline * chunks,
            "hidden": hidden,
            "heads": heads,
            "sequence_length": length,
            "vocabulary": vocabulary,
        },
        "batch": {"global": micro * data * microbatches, "micro": micro},
        "parallelism": {
            "tensor": tensor,
            "pipeline": pipeline,
            "data": data,
            "schedule": schedule,
            "virtual_stages": chunks,
            "sequence": sequence,
            "recompute": recompute,
            "overlap_tensor": overlap_tensor,
        },
        "training": {"precision": precision},
        "synchronization": {"overlap": overlap, "bucket": bucket},
        "cluster": {
            "device": device,
            "nodes": world_size // per_node,
            "gpus_per_node": per_node,
            "fabric": "nvlink-3",
            "network": {"link": "infiniband-hdr", "nics_per_node": adapters},
        },
    }


def make_small_plan(**options):
    return Plan.from_mapping(small_plan_sections(**options))


@st.composite
def random_plans(draw, max_degree=4, max_microbatches=6):
    """Draw plans over all parallel sizes, schedules and overlap settings."""
    tensor = draw(st.sampled_from([1, 2, 4][: max_degree.bit_length()]))
    pipeline = draw(st.integers(1, max_degree))
    data = draw(st.integers(1, 3))
    multi_stage_schedules = ["interleaved", "zb-h1", "zb-h2", "zb-auto"]
    schedules = ["gpipe", "1f1b"] + (multi_stage_schedules if pipeline > 1 else [])
    schedule = draw(st.sampled_from(schedules))
    is_interleaved = schedule == "interleaved"
    chunks = draw(st.integers(2, 3)) if is_interleaved else 1
    microbatches = draw(st.integers(1, max_microbatches))
    if is_interleaved:
        microbatches = pipeline * draw(st.integers(1, 2))
    world_size = tensor * pipeline * data
    divisors = [n for n in range(1, world_size + 1) if world_size % n == 0]
    return make_small_plan(
        tensor=tensor,
        pipeline=pipeline,
        data=data,
        schedule=schedule,
        chunks=chunks,
        microbatches=microbatches,
        micro=draw(st.integers(1, 3)),
        layers=pipeline * chunks * draw(st.integers(1, 3)),
        hidden=draw(st.sampled_from([64, 256, 2048])),
        heads=draw(st.sampled_from([4, 8])),
        length=draw(st.sampled_from([16, 512])),
        vocabulary=draw(st.sampled_from([64, 4096])),
        sequence=tensor > 1 and draw(st.booleans()),
        recompute=draw(st.sampled_from(RECOMPUTE_MODES)),
        overlap=draw(st.booleans()),
        overlap_tensor=tensor > 1 and draw(st.booleans()),
        bucket=draw(st.sampled_from(["40 kB", "2 MB", "1 GB"])),
        per_node=draw(st.sampled_from(divisors)),
        precision=draw(st.sampled_from(["fp16", "fp32"])),
        adapters=draw(st.sampled_from([1, 4])),
        device=draw(st.sampled_from(["a100-sxm4-80gb", "v100-sxm2-16gb"])),
    )


def make_networked_plan(
    topology,
    *,
    nodes=None,
    background=(),
    algorithm="ring",
    order="auto",
    link="ethernet-10",
    device="v100-sxm2-16gb",
    network=None,
    **options,
):
    """Build a plan with one GPU per node, by default on 10 Gbit/s Ethernet.

    `order` is the ring order, `network` holds further network keys, and `options` go to
    `small_plan_sections`.
    """
    sections = small_plan_sections(**({"per_node": 1} | options), device=device)
    sections["cluster"]["network"] = {"topology": topology, "link": link}
    sections["cluster"]["network"] |= network or {}
    sections["synchronization"] |= {"algorithm": algorithm}
    if topology != "switch":
        sections["synchronization"] |= {"ring_order": order}
    if nodes:
        sections["cluster"]["nodes"] = nodes
    if background:
        sections["cluster"]["background"] = list(background)
    return Plan.from_mapping(sections)


@st.composite
def random_parallel_options(draw, max_degree=3):
    """Draw parallel sizes and other `make_networked_plan` options for at least two GPUs."""
    tensor, pipeline = draw(st.sampled_from([1, 2])), draw(st.integers(1, max_degree))
    is_pure_dp = tensor * pipeline == 1
    data = draw(st.integers(1 + is_pure_dp, max_degree))
    return {
        "tensor": tensor,
        "pipeline": pipeline,
        "data": data,
        "schedule": draw(st.sampled_from(["gpipe", "1f1b"])),
        "microbatches": draw(st.integers(1, 3)),
        "layers": pipeline * draw(st.integers(1, 2)),
        "hidden": draw(st.sampled_from([64, 512])),
        "sequence": tensor > 1 and draw(st.booleans()),
        "overlap": draw(st.booleans()),
        "overlap_tensor": tensor > 1 and draw(st.booleans()),
        "bucket": draw(st.sampled_from(["40 kB", "1 GB"])),
        "recompute": draw(st.sampled_from(RECOMPUTE_MODES)),
    }


def profile_with_slowdown(plan, slowdown=0.0, **overrides):
    """Return the plan's calibration profile with a compute/communication overlap slowdown."""
    profile = freeze_plan(plan).profile
    return replace(profile, overlap_slowdown=slowdown, **overrides)


def step_time(job, engine="analytical"):
    return simulate_timeline(job, engine).step_time


def build_job_on_hardware(plan, transform):
    """Build the plan's job after applying `transform` to its cluster and calibration profile."""
    job = build_job(freeze_plan(plan))
    cluster, profile = transform(job.cluster), transform(job.profile)
    links = (cluster.fabric, cluster.network)
    assert all(link is not None for link in links)
    resolved = replace(job.resolved, built_cluster=cluster, profile=profile)
    cost_model = replace(
        build_cost_model(resolved), peak_flops=cluster.device.peak[plan.training.precision]
    )
    timings = {sequence: cost_model.sequence_timing(sequence) for sequence in job.timings}
    return replace(job, resolved=resolved, cost_model=cost_model, timings=timings)


def get_unit(hint):
    """Return the unit of an annotation such as `Annotated[float, "s"]`, or None."""
    metadata = getattr(hint, "__metadata__", ())
    return metadata[0] if metadata else None


def unit_scale_factor(unit, base_factors):
    """Return the factor by which `unit` scales when its base units are scaled."""
    numerator, _, denominator = unit.partition("/")
    factor = 1.0 if numerator == "1" else base_factors[numerator]
    return factor / base_factors[denominator] if denominator else factor


def rescale_quantities(value, hint, base_factors):
    """Rescale every annotated quantity in a number, dataclass or mapping.

    `base_factors` has one factor per base unit, such as `{"s": 0.5, "B": 1}`.
    """
    unit = get_unit(hint)
    if unit is not None:
        return value * unit_scale_factor(unit, base_factors)
    if is_dataclass(value):
        hints = get_type_hints(type(value), include_extras=True)
        changes = {
            field.name: rescale_quantities(
                getattr(value, field.name), hints[field.name], base_factors
            )
            for field in fields(value)
        }
        return replace(value, **changes)
    if hasattr(value, "items"):
        _, value_hint = get_args(hint)
        return {
            key: rescale_quantities(entry, value_hint, base_factors) for key, entry in value.items()
        }
    return value
