"""CSV columns keep the positions that they had in version 0.5, since scripts count columns.

Never regenerate or reorder these lists. A new column goes at the end of its table.
"""

import tomllib

import pytest

from rehearsal import Plan, scale
from tests.calibration.from_run.calibration_helpers import exit_code

PLAN = """model = { family = "mlp", widths = [256, 256, 10] }
batch = { global = 32, micro = 8 }
cluster = { device = "a100-sxm4-80gb", nodes = 2, devices_per_node = 2 }
run = { steps = 1e6, price = 2, carbon_intensity = "56 g" }
"""
LOG = "".join(f" iteration {n}/ 9 | elapsed time per iteration (ms): 9.0 |\n" for n in range(1, 5))

POINT = """devices data batch_global status step_time_s interval_low_s interval_high_s
    samples_per_s tokens_per_s speedup speedup_low speedup_high efficiency efficiency_low
    efficiency_high mfu exposed_communication_share bubble_share host_share memory_peak_bytes
    reason"""
RUN = """duration_s cost_usd goodput energy_j duration_low_s duration_high_s cost_low_usd
    cost_high_usd run_note"""
DETAILS = "cross_site_bytes standard_error_s allocator_retry_risk rescaled_step_time_s"
EXCHANGE = """bytes_per_step cables_per_node period workers staleness tie spectral_gap algorithm
    inter_node_bytes_per_step"""
LAYOUT = f"""parallelism.tensor parallelism.pipeline parallelism.context parallelism.data
    parallelism.expert batch.micro parallelism.schedule parallelism.virtual_stages
    parallelism.recompute parallelism.zero parallelism.sequence parallelism.balance
    parallelism.order {POINT} parallelism.expert_tensor parallelism.shard parallelism.stages
    layers_per_stage parallelism.context_method parallelism.overlap_passes
    parallelism.recompute_modules parallelism.site_axis is_estimate fits has_measured_rates
    {RUN} {DETAILS}"""
ADVICE = """needs_tuned_fabric shared_fabric_step_time_s robust_layout robust_step_time_s
    robust_shared_fabric_step_time_s gain_without_keep gain_with_any_library
    gain_with_other_dispatcher gain_unrestricted"""
COLUMNS = {
    "scale plan.toml --over nodes=1,2": f"""cluster.nodes {POINT} fits has_measured_rates {RUN}
        {DETAILS}""",
    "scale plan.toml --over nodes=1,2 --set run=": f"""cluster.nodes {POINT} fits
        has_measured_rates {DETAILS}""",
    "search plan.toml": f"rank is_own cluster.nodes {LAYOUT} {ADVICE}",
    "search plan.toml --over nodes=1,2": f"""cluster.nodes rank is_own {LAYOUT} is_best
        is_equal_to_best is_on_front excluded {ADVICE}""",
    "compare plan.toml --set nodes=1": """keys step_time_s compute_s exposed_communication_s
        bubble_s synchronization_s host_s other_s memory_peak_bytes weights gradients optimizer
        activations working workspace buffers allocator overhead cpu_optimizer_s host_copies_s
        run_time_s run_money run_energy_j duration_s cost_usd goodput""",
    "compare plan.toml train.log": "part trace_s predicted_s",
}


@pytest.mark.parametrize("command", COLUMNS)
def test_csv_columns_keep_their_positions(tmp_path, monkeypatch, command):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "plan.toml").write_text(PLAN)
    (tmp_path / "train.log").write_text(LOG)
    assert exit_code([*command.split(), "--csv", "table.csv"]) == 0
    header = (tmp_path / "table.csv").read_text().splitlines()[0].split(",")
    expected = COLUMNS[command].split()
    assert header[: len(expected)] == expected


@pytest.mark.parametrize("scheme", ["all-reduce", "gossip", "asynchronous"])
@pytest.mark.parametrize("has_run_first", [False, True])
def test_columns_of_several_plans_are_those_of_version_0_7(scheme, has_run_first):
    with_run = Plan(tomllib.loads(PLAN)).replace(nodes=4, gpus_per_node=1)
    servers = 1 if scheme == "asynchronous" else None  # whose own worker takes most steps
    plain = with_run.replace(run=None, scheme=scheme, servers=servers)
    plans = [with_run, plain] if has_run_first else [plain, with_run]
    header = scale(plans, {"link": ["ethernet-1", "ethernet-10"]}).to_csv().splitlines()[0]
    last = f"{RUN} {DETAILS} {EXCHANGE}" if has_run_first else f"{DETAILS} {EXCHANGE} {RUN}"
    expected = f"plan cluster.network.link {POINT} fits has_measured_rates {last}".split()
    assert header.split(",")[: len(expected)] == expected
