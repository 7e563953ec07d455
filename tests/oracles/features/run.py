"""Features of the whole run, measured times and a plan's annotations."""

from tests.oracles import bounds
from tests.oracles.base_plans import (
    draw_keys,
)

SLOW_FLOP_RATE, SLOW_UPDATE_RATE = 5e12, 2e9  # FLOP and parameters per second


def run_prices(rng, plan):
    """Cost a run with the user's own price for every GPU type of the plan."""
    slow_nodes = plan.get("cluster.stragglers", ())
    devices = {plan["cluster.device"], *(node.get("device") for node in slow_nodes)} - {None}
    prices = {device: rng.choice([0.5, 2, 6.25]) for device in sorted(devices)}
    return {"run.steps": rng.choice([100, 100_000]), "run.prices": prices}


def run_length(rng, plan):
    """Give a run its length, and some of its prices, power draws and failure rates."""
    lengths = [{"run.samples": 1e6}, {"run.epochs": 2, "run.dataset": 50_000}]
    if "model.sequence_length" in plan:
        lengths.append({"run.tokens": 1e9})
    keys = {"run.steps": None} | rng.choice(lengths)
    keys |= rng.choice([{}, {"run.region": "austria"}, {"run.carbon_intensity": "56 g"}])
    return keys | draw_keys(
        rng,
        "run",
        0.4,
        price=[2.5],
        power=["300 W"],
        host_power=[0.3],
        cooling=[0.1],
        node_mtbf=["30 d"],
        job_mtbf=["7 d"],
        restart=["5 min"],
        repair=["1 d"],
        spares=[1],
        reservation=["1 h"],
        checkpoint_interval=["1 h"],
        checkpoint_rate=["2 GB/s"],
        checkpoint_pause=["5 s"],
    )


def tokens_per_parameter(rng, plan):
    """Let the length of a language model's run follow from its size."""
    if "model.sequence_length" not in plan or not any(key.startswith("run.") for key in plan):
        return {}
    others = dict.fromkeys(("run.tokens", "run.samples", "run.epochs", "run.dataset", "run.steps"))
    return others | {"run.tokens_per_parameter": rng.choice([0.5, 20])}


def server_costs(_rng, plan):
    if not plan.get("synchronization.dedicated_servers"):
        return {}
    length = {} if any(key.startswith("run.") for key in plan) else {"run.steps": 1000}
    return length | {"run.server_price": 1.5, "run.server_power": "400 W"}


def _slow_pass_seconds(plan):
    """Return a time for the forward and backward pass of a micro-batch that any GPU can meet."""
    return (
        1e-3
        + bounds.model_size(bounds.with_dimensions(plan)).flop
        * plan["batch.micro"]
        / SLOW_FLOP_RATE
    )


def device_step(rng, plan):
    if "batch.micro" not in plan:
        return {}
    count = rng.choice([1, 2])
    # The measured step includes the optimizer, whose time grows with the parameters.
    size = bounds.model_size(bounds.with_dimensions(plan))
    time = (
        count * _slow_pass_seconds(plan)
        + (size.dense_params + size.expert_params) / SLOW_UPDATE_RATE
    )
    keys = {"device_step.time": f"{time:.3g} s", "device_step.micro_batches": count}
    return keys | draw_keys(rng, "device_step", 0.6, crowding=["1.1"])


def stage_times(rng, plan):
    if "batch.micro" not in plan or "parallelism.pipeline" not in plan:
        return {}
    time = _slow_pass_seconds(plan) / 3 / plan["parallelism.pipeline"]
    keys = {
        f"stage_times.{name}": f"{time:.3g} s"
        for name in ("forward", "backward_input", "backward_weight")
    }
    keys["stage_times.transfer"] = rng.choice(["20 us", "2 ms"])
    return keys | draw_keys(rng, "stage_times", 0.6, optimizer=["3 ms"], slowest=["1.1"])


def annotations(_rng, _plan):
    return {"title": "A generated plan", "description": 'It has "quotes",\nand two lines.'}


def expectations(rng, plan):
    """Add bounds that every prediction meets, so that commands still succeed."""
    options = {
        "step_time": ["< 1 d"],
        "memory_peak": ["< 1000 TB"],
        "mfu": ["< 4"],
        "samples_per_s": ["> 0"],
    }
    if "model.sequence_length" in plan:
        options["tokens_per_s"] = ["> 0"]
    return draw_keys(rng, "expect", 0.6, **options)


def import_notes(rng, plan):
    guess = {"key": "cluster.nodes", "value": plan["cluster.nodes"], "reason": "no launcher says"}
    dropped = {"setting": "--data-rate", "reason": "not read", "key": "cluster.read_rate"}
    keys = {"imported.format": 1, "imported.guesses": [guess], "imported.dropped": [dropped]}
    if "rollout.prompt_length" in plan:
        keys |= {"imported.format": 3, "imported.max_prompt_length": 32768}
    return keys | draw_keys(rng, "imported", 0.6, transport=["tcp", "efa"])
