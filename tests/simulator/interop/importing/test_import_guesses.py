"""What an import guesses or drops stays in every report until the user sets the key."""

import tomllib

import pytest

from rehearsal import Plan, PlanError, scale, simulate
from rehearsal.simulator.output.reporting.report import text_report
from tests.simulator.interop.importing.helpers import has_warning, import_files
from tests.simulator.reports import find_assumption

LINK, NICS = "cluster.network.link", "cluster.network.nics_per_node"
COMMAND = (
    "torchrun --nnodes 2 --nproc_per_node 8 tune.py --model_name_or_path Qwen/Qwen2.5-3B --bf16"
    " --max_length 1024 --packing --per_device_train_batch_size 1 --gradient_checkpointing"
    ' --fsdp "full_shard auto_wrap"'
)


def import_script(folder, *overrides, environment="", command=COMMAND):
    return import_files(folder, {"job.sh": f"{environment}\n{command}\n"}, *overrides)


def load(folder, text, *overrides):
    (folder / "plan.toml").write_text(text)
    return Plan.load(folder / "plan.toml", overrides)


def network(plan):
    return plan.cluster.network.link, plan.cluster.network.nics_per_node


def guessed_keys(plan):
    return {guess.key for guess in plan.imported.guesses}


NETWORKS = [
    ([], ("infiniband-ndr", 8)),
    (["cluster.gpu=a800"], ("infiniband-hdr", 8)),
    (["cluster.gpu=4090"], ("ethernet-10", 1)),
    (["cluster.gpu=4090", f"{LINK}=infiniband-hdr"], ("infiniband-hdr", 1)),
    (["cluster.gpu=a800", f"{LINK}=ethernet-10"], ("ethernet-10", 1)),
    ([f"{LINK}=roce-400"], ("roce-400", 8)),
    ([f"{LINK}=ethernet-25", "cluster.network.nics_per_node=2"], ("ethernet-25", 2)),
    (["cluster.network.bandwidth=100 GB/s"], ("infiniband-ndr", 8)),
    (["cluster.network.bandwidth=10 Gbit/s"], ("infiniband-ndr", 1)),
    (["cluster.gpus_per_node=4"], ("infiniband-ndr", 4)),
]


@pytest.mark.parametrize(("overrides", "expected"), NETWORKS)
def test_network_suits_the_gpu_and_link_whenever_they_are_set(tmp_path, overrides, expected):
    assert network(import_script(tmp_path, *overrides).plan) == expected
    assert network(load(tmp_path, import_script(tmp_path).text, *overrides)) == expected


@pytest.mark.parametrize(
    ("environment", "expected"),
    [
        ("export NCCL_IB_DISABLE=1", ("ethernet-100", 1)),
        ("export NCCL_NET=Socket", ("ethernet-100", 1)),
        ("export NCCL_IB_DISABLE=0", ("infiniband-ndr", 8)),
        ("export NCCL_IB_DISABLE=1 FI_PROVIDER=efa", ("efa-400", 8)),
    ],
)
def test_environment_selects_the_transport(tmp_path, environment, expected):
    imported = import_script(tmp_path, environment=environment)
    assert network(imported.plan) == expected
    assert has_warning(imported, f'{LINK} = "{expected[0]}"')
    one_node = import_script(tmp_path, "cluster.nodes=1", environment=environment).plan
    assert one_node.cluster.network is None
    assert network(one_node.replace(nodes=2, global_=16)) == expected


def test_disabled_infiniband_contradicts_a_named_link(tmp_path):
    imported = import_script(
        tmp_path, f"{LINK}=infiniband-ndr", environment="export NCCL_IB_DISABLE=1"
    )
    assert has_warning(imported, "NCCL_IB_DISABLE=1: NCCL then uses TCP")


def test_every_report_of_the_saved_plan_shows_guesses_and_dropped_settings(tmp_path):
    plan = load(tmp_path, import_script(tmp_path, command=f"{COMMAND} --odd_option 3").text)
    result = simulate(plan)
    reports = {
        "text": text_report(result, explain=True),
        "notes": " ".join([*result.notes, *(each.description for each in result.assumptions)]),
        "page": result.to_html(),
        "notebook": result._repr_html_(),
        "sweep": scale(plan, {"cluster.nodes": [2, 4]}).text(explain=True),
    }
    assert "odd_option" in scale(plan, {"cluster.nodes": [2]}).text()
    for name, report in reports.items():
        assert "the job names no single GPU" in report, name
        assert "odd_option = 3: not recognized" in report, name
    assert "<h2>Further findings</h2>" in reports["page"]
    for key in ("device", "link", "nics_per_node"):
        assert key in result.text().partition("guessed")[2]
    content = result.to_json()["imported"]
    assert {guess["key"] for guess in content["guesses"]} == {"cluster.device", LINK, NICS}
    assert [entry["setting"] for entry in content["dropped"]] == ["odd_option = 3"]
    assert Plan.from_mapping(tomllib.loads(plan.dump())) == plan


def test_guessed_network_comes_with_the_step_time_on_ethernet(tmp_path):
    plan = import_script(tmp_path).plan
    result, on_ethernet = simulate(plan), simulate(plan.replace({LINK: "ethernet-10"}))
    step_times = result.to_json()["imported"]["ethernet_step_time_s"]
    assert step_times["ethernet-10"] == on_ethernet.step_time_s > 10 * result.step_time_s
    assert 'link = "tcpxo-200"' in text_report(result)
    assert "with cluster.network.link" not in text_report(on_ethernet)
    assert "with cluster.network.link" not in text_report(simulate(plan.replace(nodes=1)))


def test_a_guess_ends_when_its_key_is_set(tmp_path):
    text = import_script(tmp_path).text
    lines = text.splitlines(keepends=True)
    plans = [
        load(tmp_path, text, "cluster.gpu=h100-sxm5-80gb"),
        load(tmp_path, text).replace(gpu="h100-sxm5-80gb"),
        load(tmp_path, text.replace('device = "h100-sxm5-80gb"', 'gpu = "h200"')),
        load(tmp_path, "".join(line for line in lines if 'key = "cluster.device"' not in line)),
    ]
    assert [guessed_keys(plan) for plan in plans] == [{LINK, NICS}] * 4
    edited = load(tmp_path, text.replace('link = "infiniband-ndr"', 'link = "ethernet-10"'))
    assert (network(edited), guessed_keys(edited)) == (("ethernet-10", 1), {"cluster.device", NICS})
    assert "cluster.device" in guessed_keys(edited.replace({"batch.global": 32}))


def test_a_dropped_setting_ends_when_its_key_is_set(tmp_path):
    plan = import_script(tmp_path, command=COMMAND.replace("--packing", "")).plan
    assert [entry.setting for entry in plan.imported.dropped] == ["samples are not packed"]
    assert find_assumption(simulate(plan), "batch.mean_length").time_ratio < 1
    assert plan.replace(mean_length=200).imported.dropped == ()


@pytest.mark.parametrize(
    "entry", ["3", "[3]", '[{ key = "a" }]', '[{ key = "a", value = {}, reason = "" }]']
)
def test_damaged_entries_are_errors_with_a_line(tmp_path, entry):
    head = import_script(tmp_path).text.partition("guesses = [")[0]
    with pytest.raises(PlanError) as error:
        load(tmp_path, f"{head}guesses = {entry}\n")
    (issue,) = error.value.faults
    assert (issue.key, issue.line) == ("imported.guesses", head.count("\n") + 1)


def test_stored_text_cannot_control_the_terminal(tmp_path):
    text = import_script(tmp_path).text.replace('reason = "', 'reason = "\\u001b[2J')
    assert "\x1b" not in text_report(simulate(load(tmp_path, text)))


@pytest.mark.parametrize("which", [{"nodes": [1]}, {"share": 0.5}])
def test_guessed_nics_are_the_default_if_stragglers_have_another_gpu(which):
    cluster = {"device": "a100-sxm4-40gb", "nodes": 2, "gpus_per_node": 4}
    cluster |= {"network": {"link": "roce-400"}, "stragglers": [{**which, "device": "rtx-4090"}]}
    tables = {"model": {"name": "gpt2-xl"}, "batch": {"global": 8}, "cluster": cluster}
    written = Plan.from_mapping(tables)
    imported = Plan.from_mapping(tables | {"imported": {"format": 3}})
    assert imported.cluster.network.nics_per_node == 1
    assert written.cluster.network.nics_per_node == 1
