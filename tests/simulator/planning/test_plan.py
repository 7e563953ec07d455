"""Loading, derived values, replacing, dumping and hashing of plans."""

import pickle
import tomllib

import pytest
from hypothesis import given
from hypothesis import strategies as st

from rehearsal.simulator.errors import PlanError
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.sections.section_registry import plan_keys
from tests.paths import ROOT

TRAINING_PLAN_PATHS = [
    path
    for path in sorted(ROOT.joinpath("plans").glob("*.toml"))
    if "[model]" in path.read_text("utf-8")
]
GPT = ROOT / "plans" / "gpt-175b-512gpu.toml"


@pytest.fixture
def gpt() -> Plan:
    return Plan.load(GPT)


def minimal_plan_config(**tables) -> dict:
    base = {
        "model": {"name": "gpt2"},
        "batch": {"global": 8, "micro": 1},
        "cluster": {"device": "a100-sxm4-80gb"},
    }
    return base | tables


@pytest.mark.parametrize("path", TRAINING_PLAN_PATHS, ids=lambda path: path.stem)
def test_bundled_plans_round_trip_through_dump(path):
    plan = Plan.load(path)
    reloaded = Plan.from_mapping(tomllib.loads(plan.dump()))
    assert reloaded == plan
    assert reloaded.dump() == plan.dump()
    assert reloaded.content_hash == plan.content_hash


def test_quantities_are_parsed_to_si_units(gpt):
    plan = gpt.replace(
        {"cluster.network.bandwidth": "100 Gbit/s", "cluster.network.latency": "5 us"}
    )
    network = plan.build_cluster().network
    assert (network.bandwidth, network.latency) == (12.5e9, 5e-6)
    assert plan.synchronization.bucket == 25e6


def test_dp_size_is_derived_from_the_cluster(gpt):
    assert gpt.parallelism.data == 8
    assert gpt.world_size == 512
    assert gpt.num_microbatches == 96  # 1536 / (2 micro x 8 data)


def test_derived_values_are_recomputed_after_replace(gpt):
    assert gpt.replace({"parallelism.tensor": 4}).parallelism.data == 16
    bf16_plan = gpt.replace({"training.precision": "bf16"})
    assert bf16_plan.training.gradient_precision == "fp32"


def test_explicit_dp_size_that_no_longer_fits_raises_instead_of_changing(gpt):
    plan = gpt.replace({"parallelism.data": 8})
    with pytest.raises(PlanError, match="TP 4 x PP 8 x DP 8 = 256 GPUs"):
        plan.replace({"parallelism.tensor": 4})
    assert plan.replace({"parallelism.data": None}) == gpt


def test_explicit_and_derived_values_give_equal_plans(gpt):
    explicit = gpt.replace({"parallelism.data": 8})
    assert explicit == gpt
    assert explicit.content_hash == gpt.content_hash
    assert len(gpt.content_hash) == 64


def test_plan_content_hash_changes_when_a_value_changes(gpt):
    changed = gpt.replace({"cluster.network.latency": "5 us"})
    assert changed.content_hash != gpt.content_hash


@pytest.mark.parametrize(
    ("training", "gradient_precision"),
    [
        ({"precision": "fp16"}, "fp16"),
        ({"precision": "fp32"}, "fp32"),
        ({"precision": "tf32"}, "fp32"),
        ({"precision": "bf16"}, "fp32"),  # as in Megatron-LM
        ({"precision": "bf16", "framework": "torch"}, "bf16"),
        ({"precision": "bf16", "library": "hf-fsdp"}, "bf16"),
    ],
)
def test_gradient_precision_is_at_least_the_compute_precision(training, gradient_precision):
    plan = Plan.from_mapping(minimal_plan_config(training=training))
    assert plan.training.gradient_precision == gradient_precision


def test_plans_are_frozen_hashable_and_picklable(gpt):
    with pytest.raises(Exception, match="frozen"):
        gpt.batch.micro = 4  # type: ignore[misc]  # that is the test
    assert len({gpt, Plan.load(GPT)}) == 1
    assert pickle.loads(pickle.dumps(gpt)) == gpt


def test_plan_errors_are_picklable():
    with pytest.raises(PlanError) as exc_info:
        Plan.from_mapping({})
    reloaded = pickle.loads(pickle.dumps(exc_info.value))
    assert str(reloaded) == str(exc_info.value)


def test_plans_with_the_same_model_section_share_one_model_object(gpt):
    other = gpt.replace({"parallelism.tensor": 4})
    assert other.build_model() is gpt.build_model()


def test_one_device_needs_neither_fabric_nor_network():
    cluster = Plan.from_mapping(minimal_plan_config()).build_cluster()
    assert cluster.num_devices == 1
    assert cluster.fabric.latency == cluster.network.latency == 0


def test_layer_count_in_the_plan_overrides_that_of_a_named_model():
    plan = Plan.from_mapping(minimal_plan_config(model={"name": "gpt2", "layers": 24}))
    assert plan.build_model().num_blocks == 24


def test_mlp_with_three_widths_has_two_layers_and_survives_dump_and_reload():
    plan = Plan.from_mapping(minimal_plan_config(model={"family": "mlp", "widths": [8, 16, 4]}))
    assert plan.build_model().num_blocks == 2
    assert Plan.from_mapping(tomllib.loads(plan.dump())) == plan


def test_from_mapping_does_not_mutate_its_argument():
    mapping = minimal_plan_config(cluster={"device": "a100-sxm4-80gb", "nodes": 1})
    Plan.from_mapping(mapping, {"cluster.nodes": 1, "training.precision": "fp16"})
    assert mapping == minimal_plan_config(cluster={"device": "a100-sxm4-80gb", "nodes": 1})


@pytest.mark.parametrize("value", ["4", "true", "4.0", "''", "25 MB"])
def test_malformed_set_override_raises_an_error_that_quotes_the_option(value):
    with pytest.raises(PlanError, match=r"--set batch\.micro="):
        Plan.load(GPT, [f"batch.micro={value}x"])


def test_plan_file_with_a_byte_order_mark_loads_unchanged(tmp_path):
    path = tmp_path / "plan.toml"
    path.write_bytes(b"\xef\xbb\xbf" + GPT.read_bytes())
    assert Plan.load(path) == Plan.load(GPT)


def test_plan_file_with_windows_line_endings_loads_unchanged(tmp_path):
    path = tmp_path / "plan.toml"
    path.write_bytes(GPT.read_bytes().replace(b"\n", b"\r\n"))
    assert Plan.load(path) == Plan.load(GPT)


def test_plan_keys_are_dotted_paths():
    keys = plan_keys()
    for key in ("parallelism.tensor", "batch.global", "cluster.network.latency"):
        assert key in keys


quantities = st.floats(min_value=1e-300, max_value=1e300, allow_nan=False, allow_infinity=False)


@given(
    title=st.text(st.characters(exclude_categories=["Cs"])),
    bucket=quantities,
    latency=quantities,
    bandwidth=quantities,
    tp_size=st.sampled_from([1, 2, 4]),
    overlap=st.booleans(),
    has_explicit_dp=st.booleans(),
    bound=st.tuples(st.sampled_from(["<", "<=", ">", ">="]), quantities),
)
def test_random_plans_round_trip_through_dump(  # noqa: PLR0917 - what a plan holds
    title, bucket, latency, bandwidth, tp_size, overlap, has_explicit_dp, bound
):
    plan = Plan.from_mapping(
        {
            "title": title,
            "model": {"name": "gpt2", "vocabulary": 51200},
            "batch": {"global": 16, "micro": 1},
            "parallelism": {"tensor": tp_size}
            | ({"data": 8 // tp_size} if has_explicit_dp else {}),
            "synchronization": {"overlap": overlap, "bucket": f"{bucket!r} B"},
            "cluster": {
                "device": "a100-sxm4-80gb",
                "nodes": 2,
                "gpus_per_node": 4,
                "fabric": "nvlink-3",
                "network": {
                    "link": "infiniband-hdr",
                    "latency": f"{latency!r} s",
                    "bandwidth": f"{bandwidth!r} B/s",
                },
            },
            "expect": {"step_time": f"{bound[0]} {bound[1]!r} s"},
        }
    )
    reloaded = Plan.from_mapping(tomllib.loads(plan.dump()))
    assert reloaded == plan
    assert reloaded.synchronization.bucket == bucket
    assert reloaded.content_hash == plan.content_hash
    assert reloaded.dump() == plan.dump()


def test_plan_replace_accepts_short_key_names_and_rejects_ambiguous_ones():
    plan = Plan.load(GPT)
    replaced = plan.replace(nodes=32, global_=768)
    assert replaced == plan.replace({"cluster.nodes": 32, "batch.global": 768})
    with pytest.raises(PlanError, match=r"could be model.layers or parallelism.layers"):
        plan.replace(layers=2)
    with pytest.raises(PlanError, match=r"did you mean parallelism.tensor\?"):
        plan.replace(tp_size=2)
