"""Small Llama plans with context parallelism (CP) and expert parallelism (EP) for tests."""

from hypothesis import strategies as st

from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.prediction.freeze import freeze_plan
from rehearsal.simulator.prediction.results.step_breakdown import build_comm_table
from rehearsal.simulator.prediction.step.job import build_job
from tests.samples.small_plans import RECOMPUTE_MODES, small_plan_sections

SEQ_LEN, HIDDEN, VOCAB = 32, 64, 128
HEADS, KV_HEADS, HEAD_DIM = 8, 4, 8
FFN_HIDDEN = 96
DTYPE_BYTES = GRAD_BYTES = 2  # fp16
MOE_KEYS = {"experts": 8, "top_k": 2, "expert_feed_forward": 96}


def make_cp_ep_plan(
    *,
    context=1,
    expert=1,
    method="ring",
    balanced=True,
    imbalance=1.0,
    whole=False,
    experts=None,
    model=None,
    **options,
):
    """Build a small Llama plan with context and expert parallelism.

    `whole` disables tensor parallelism within experts. `experts` and `model` hold further model
    keys, and `options` go to `small_plan_sections`.
    """
    world_size = context
    for axis in ("tensor", "data", "pipeline"):
        world_size *= options.get(axis, 1)
    per_node = options.pop("per_node", world_size)
    sections = small_plan_sections(**options)
    sections["model"] |= {"family": "llama", "feed_forward": FFN_HIDDEN, "kv_heads": KV_HEADS}
    sections["model"] |= (experts or {}) | (model or {})
    sections["parallelism"] |= {
        "context": context,
        "expert": expert,
        "context_method": method,
        "context_balanced": balanced,
        "expert_imbalance": imbalance,
    }
    if whole:
        sections["parallelism"]["expert_tensor"] = 1
    sections["cluster"] |= {"nodes": world_size // per_node, "gpus_per_node": per_node}
    return Plan.from_mapping(sections)


def comm_totals(plan, **job_options):
    """Return the bytes and call count of each collective, by `(pattern, parallel axis)`."""
    comm_rows = build_comm_table(
        build_job(freeze_plan(plan), **job_options).workload, plan.parallelism.parallel_dims
    )
    return {(row.op, row.axis): (row.bytes, row.count) for row in comm_rows}


@st.composite
def random_cp_ep_plans(draw, max_degree=3):
    """Draw plans that combine context and expert parallelism with the other axes."""
    tensor, pipeline = draw(st.sampled_from([1, 2])), draw(st.integers(1, max_degree))
    data, context = draw(st.integers(1, max_degree)), draw(st.sampled_from([1, 2, 4]))
    replicas = data * context
    has_experts = draw(st.booleans())
    valid_ep_sizes = [
        ep_size for ep_size in (1, 2, 4, 8) if replicas % ep_size == 0 and has_experts
    ]
    zero_bubble_schedules = ["zb-h1", "zb-auto"] if pipeline > 1 else []
    expert = draw(st.sampled_from(valid_ep_sizes or [1]))
    world_size = tensor * pipeline * replicas
    divisors = [n for n in range(1, world_size + 1) if world_size % n == 0]
    imbalance = draw(st.sampled_from([1.0, 1.5])) if expert > 1 else 1.0
    sequence = tensor > 1 and draw(st.booleans())
    can_skip_expert_tp = sequence and expert > 1 and expert % tensor == 0
    return make_cp_ep_plan(
        context=context,
        expert=expert,
        method=draw(st.sampled_from(["ring", "all-gather"])),
        balanced=draw(st.booleans()),
        imbalance=imbalance,
        whole=can_skip_expert_tp and draw(st.booleans()),
        experts=MOE_KEYS if has_experts else None,
        tensor=tensor,
        pipeline=pipeline,
        data=data,
        schedule=draw(st.sampled_from(["gpipe", "1f1b", *zero_bubble_schedules])),
        microbatches=draw(st.integers(1, 4)),
        layers=pipeline * draw(st.integers(1, 2)),
        hidden=draw(st.sampled_from([64, 512])),
        sequence=sequence,
        overlap=draw(st.booleans()),
        overlap_tensor=tensor > 1 and draw(st.booleans()),
        recompute=draw(st.sampled_from(RECOMPUTE_MODES[::2])),
        per_node=draw(st.sampled_from(divisors)),
    )
