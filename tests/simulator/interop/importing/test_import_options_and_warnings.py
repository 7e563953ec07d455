"""An import either reproduces the job or reports a warning or an error."""

import json

import pytest
from click.testing import CliRunner

from rehearsal import Plan
from rehearsal.simulator.cli.commands import cli
from tests.simulator.interop.importing.helpers import (
    GPT_ARGS,
    MEGATRON_COMMAND,
    has_warning,
    import_files,
    plan_values,
)

TORCHTITAN_CONFIG = '[model]\nname = "llama3"\nflavor = "8B"\n[training]\nlocal_batch_size = 1\n'
MEGATRON_LOG = """[default0]:using world size: 16, data-parallel size: 4
------------------------ arguments ------------------------
  bf16 ............................................ True
  cp_comm_type .................................... ['p2p']
  cuda_graph_impl ................................. none
  ffn_hidden_size ................................. 5632
  fp16 ............................................ False
  fp8 ............................................. hybrid
  fp8_recipe ...................................... delayed
  global_batch_size ............................... 128
  group_query_attention ........................... False
  hidden_size ..................................... 2048
  kv_lora_rank .................................... 32
  micro_batch_size ................................ 2
  multi_latent_attention .......................... False
  num_attention_heads ............................. 16
  num_experts ..................................... None
  num_layers ...................................... 24
  num_query_groups ................................ 1
  overlap_p2p_comm ................................ False
  pipeline_model_parallel_size .................... 2
  seq_length ...................................... 4096
  swiglu .......................................... True
  tensor_model_parallel_size ...................... 2
  untie_embeddings_and_output_weights ............. True
  use_distributed_optimizer ....................... True
  virtual_pipeline_model_parallel_size ............ 3
  world_size ...................................... 16
-------------------- end of arguments ---------------------
 > padded vocab (size: 50257) with 175 dummy tokens (new size: 50432)
"""


def assert_plan_values(result, expected):
    assert plan_values(result.plan, expected) == expected


@pytest.mark.parametrize(
    ("header", "num_nodes", "gpus_per_node"),
    [
        (["--job-name=gpt", "--nodes=16", "--time=08:00:00", "--gres=gpu:4"], 16, 4),
        (["-N 2", "--gpus-per-node=a100:4  # per node"], 2, 4),
        (["--nodes 4", "--gpus=8"], 4, 2),
        (["--ntasks=16", "--ntasks-per-node=4", "--gpus-per-task=1"], 4, 4),
        (["--gres=gpu:h100:2"], 1, 2),
    ],
)
@pytest.mark.parametrize("newline", ["\n", "\r\n"])
def test_sbatch_header_sets_nodes_and_gpus_per_node(
    tmp_path, header, num_nodes, gpus_per_node, newline
):
    lines = [*(f"#SBATCH {line}" for line in header), f"srun python {GPT_ARGS}", ""]
    result = import_files(tmp_path, {"job.sh": newline.join(lines)})
    assert_plan_values(result, {"cluster.nodes": num_nodes, "cluster.gpus_per_node": gpus_per_node})
    # Only the GPU type and the network are guessed.
    doubts = [each for each in result.findings if each.severity == "warning"]
    assert all(each.key.startswith(("cluster.device", "cluster.net")) for each in doubts)


@pytest.mark.parametrize(
    "line",
    [
        ': "${N:=512}"',
        ": ${N=512}",
        "let N=2*256",
        "N=$(echo 2*256 | bc)",
        "N=${M:-512}",
        "SMALL=false; if $SMALL; then N=16; else N=512; fi",
    ],
)
def test_import_reads_batch_size_from_each_form_of_shell_assignment(tmp_path, line):
    script = f"{line}\nenv A=1 {MEGATRON_COMMAND} --global-batch-size $N"
    assert_plan_values(import_files(tmp_path, {"a.sh": script}), {"batch.global": 512})


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ("--moe-num-experts=32 --moe-top-k=1", {"model.experts": 32, "model.top_k": 1}),
        ("--tokenizer-type BertWordPieceCase", {"model.family": "bert"}),
        ("--num-key-value-heads 4", {"model.kv_heads": 4}),
        ("--cuda-graph-impl none", {"training.cuda_graph": False}),
        ("--fp8-format e4m3 --fp8-recipe blockwise", {"training.precision": "fp8-block"}),
        ("--fp8-format e4m3 --fp8-recipe mxfp8", {"training.precision": "mxfp8"}),
        ("--fp4-format e2m1", {"training.precision": "nvfp4"}),
        ("--swiglu --mtp-num-layers 1", {"model.mtp_layers": 1}),
        ("--attention-backend fused", {"training.attention_kernel": "cudnn"}),
        ("--overlap-grad-reduce", {"synchronization.bucket": 160e6}),
        (
            "--recompute-granularity selective --recompute-modules mlp layernorm",
            {"parallelism.recompute_modules": ("mlp", "layernorm")},
        ),
        (
            "--context-parallel-size 2 --cp-comm-type all_gather",
            {"parallelism.context_method": "all-gather"},
        ),
        ("--context-parallel-size 2 --cp-comm-type a2a", {"parallelism.context_method": "ulysses"}),
        (
            "--use-distributed-optimizer --num-distributed-optimizer-instances 2",
            {"parallelism.shard": 4},
        ),
        (
            (
                "--num-layers 14 --pipeline-model-parallel-size 2"
                " --num-layers-per-virtual-pipeline-stage 4"
                " --account-for-embedding-in-pipeline-split"
                " --account-for-loss-in-pipeline-split"
            ),
            {"parallelism.virtual_stages": 2, "parallelism.stages": (3, 4, 4, 3)},
        ),
        (
            (
                "--num-layers 22 --pipeline-model-parallel-size 4"
                " --num-virtual-stages-per-pipeline-rank 2"
                " --decoder-first-pipeline-num-layers 4"
            ),
            {"parallelism.stages": (2, 3, 3, 3, 2, 3, 3, 3)},
        ),
    ],
)
def test_megatron_options_import_as_the_expected_plan_values(tmp_path, options, expected):
    assert_plan_values(import_files(tmp_path, {"a.sh": f"{MEGATRON_COMMAND} {options}"}), expected)


@pytest.mark.parametrize(
    ("launcher", "num_gpus"),
    [("torchrun", 1), ("deepspeed -i worker-0:0,1", 2), ("mpirun -np 16 python", 16)],
)
def test_launcher_options_set_the_world_size(tmp_path, launcher, num_gpus):
    assert import_files(tmp_path, {"a.sh": f"{launcher} {GPT_ARGS}"}).plan.world_size == num_gpus


def test_megatron_import_ties_embeddings_unless_the_untie_flag_is_set(tmp_path):
    script = f"{MEGATRON_COMMAND} --swiglu"
    tied = import_files(tmp_path, {"a.sh": script}).plan.build_model()
    script += " --untie-embeddings-and-output-weights"
    untied = import_files(tmp_path, {"a.sh": script}).plan.build_model()
    assert untied.parameters - tied.parameters == 50304 * 2048


@pytest.mark.parametrize(
    ("script", "warning"),
    [
        (f"{MEGATRON_COMMAND} --sparse-mixer 4", "--sparse-mixer 4: not recognized"),
        (f"{MEGATRON_COMMAND} $EXTRA", "$EXTRA: the value is only known"),
        (f"{MEGATRON_COMMAND} --global-batch-size $((NODES * 8))", "$((NODES * 8))"),
        (f"N=$(nproc)\n{MEGATRON_COMMAND} --context-parallel-size ${{N:-2}}", "$(nproc)"),
        (f"N=1\nif [ $1 = big ]; then N=4; fi\n{MEGATRON_COMMAND} --micro-batch-size $N", "$1"),
        (f"for N in 1 2; do {MEGATRON_COMMAND} --micro-batch-size $N; done", "the loop over N"),
        (f"{MEGATRON_COMMAND}\n{MEGATRON_COMMAND} --num-layers 12", "several training commands"),
        (f"{MEGATRON_COMMAND} \\ \n--swiglu", "--swiglu: starts a line after a broken"),
        (f"source sizes.sh\n{MEGATRON_COMMAND}", "sizes.sh: this sourced file was not found"),
        (f"{MEGATRON_COMMAND} --tensor-model-parallel-size 16", "the job says 1"),
        (f"{MEGATRON_COMMAND} --deepspeed --deepspeed_config ds.json", "was not found"),
        (MEGATRON_COMMAND.replace(" --bf16", ""), 'guessed training.precision = "fp32"'),
        (
            MEGATRON_COMMAND.replace("--vocab-size 50304", "--tokenizer-type Llama2Tokenizer"),
            "guessed model.vocabulary = 32000",
        ),
    ],
)
def test_import_warns_about_script_settings_that_it_cannot_reproduce(tmp_path, script, warning):
    assert has_warning(import_files(tmp_path, {"a.sh": script}), warning)


def test_fully_specified_megatron_script_imports_without_warnings(tmp_path):
    script = f"{MEGATRON_COMMAND} --lr 1e-4 --save $DIR --log-interval 5"
    assert not import_files(tmp_path, {"a.sh": script}, "cluster.gpu=h100").warnings


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("a.toml", TORCHTITAN_CONFIG.replace("llama3", "flux").replace("8B", "flux-dev")),
        ("a.sh", MEGATRON_COMMAND.replace("--num-layers 24", "--num-layers $1")),
        ("a.sh", f"{MEGATRON_COMMAND} --hybrid-override-pattern M-M*"),
        ("a.sh", f"{MEGATRON_COMMAND} --vision-model-type clip"),
        ("a.yaml", "model_name_or_path: /scratch/ours\nbf16: true\n"),
    ],
)
def test_import_of_unknown_architecture_fails_unless_model_name_is_set(
    simulate, tmp_path, name, text
):
    (tmp_path / name).write_text(text)
    command = ["import", str(tmp_path / name)]
    code, _, _ = simulate(*command)
    assert code == 2
    code, stdout, stderr = simulate(*command, "--set", "model.name=qwen3-0.6b")
    assert code == 0
    assert 'name = "qwen3-0.6b"' in stdout
    assert "cluster.device = " in stderr.partition("guessed")[2]


def test_megatron_log_arguments_import_as_the_expected_plan_values(tmp_path):
    (tmp_path / "job.log").write_bytes(
        MEGATRON_LOG.replace("\n", "\r").encode() + b"\xff progress bar\0"
    )
    result = import_files(tmp_path, {"job.sh": "#SBATCH --gres=gpu:4\n", "a.log": MEGATRON_LOG})
    assert_plan_values(
        result,
        {
            "model.layers": 24,
            "model.kv_heads": None,
            "model.kv_lora_rank": None,
            "model.vocabulary": 50432,
            "model.sequence_length": 4096,
            "batch.global": 128,
            "batch.micro": 2,
            "training.precision": "fp8",
            "parallelism.tensor": 2,
            "parallelism.virtual_stages": 3,
            "parallelism.zero": 1,
            "parallelism.overlap_sends": False,
            "training.cuda_graph": False,
            "cluster.nodes": 4,
        },
    )
    assert len(result.warnings) == 3  # the guessed GPU type, link and NIC count
    assert CliRunner().invoke(cli, ["import", str(tmp_path / "job.log")]).exit_code == 0


def test_deepspeed_config_is_read_from_a_here_document(tmp_path):
    config = '{"zero_optimization": {"stage": $Z, "cpu_offload": true}}'
    script = f"Z=2\ncat <<EOT > ds.json\n{config}\nEOT\n{MEGATRON_COMMAND} --deepspeed"
    result = import_files(tmp_path, {"a.sh": script})
    assert_plan_values(result, {"parallelism.zero": 2, "training.offload": True})


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        (
            ("[parallelism]\ndata_parallel_shard_degree = 1\ncontext_parallel_degree = 8"),
            {"parallelism.zero": 3, "parallelism.shard": 8},
        ),
        (
            (
                "[parallelism]\ndata_parallel_replicate_degree = 2\n"
                "data_parallel_shard_degree = 4\ncontext_parallel_degree = 2"
            ),
            {"parallelism.shard": 8, "batch.global": 8},
        ),
        (
            (
                "global_batch_size = 64\n[parallelism]\npipeline_parallel_degree = 2\n"
                'pipeline_parallel_schedule = "DualPipeV"'
            ),
            {"parallelism.schedule": "dualpipe-v"},
        ),
        ("enable_cpu_offload = true", {"training.offload_parameters": True}),
    ],
)
def test_torchtitan_parallelism_settings_import_as_the_expected_plan_values(
    tmp_path, text, expected
):
    assert_plan_values(import_files(tmp_path, {"a.toml": TORCHTITAN_CONFIG + text}), expected)


def test_torchtitan_flavor_sets_model_size_and_mx_converter_sets_mxfp8(tmp_path):
    text = TORCHTITAN_CONFIG.replace('"8B"', '"0.6B"\nconverters = ["quantize.linear.mx"]')
    plan = import_files(tmp_path, {"a.toml": text.replace("llama3", "qwen3")}).plan
    assert plan.training.precision == "mxfp8"
    assert plan.build_model().parameters == pytest.approx(596e6, rel=1e-3)


def test_command_line_overrides_the_torchtitan_config(tmp_path):
    script = (
        "#SBATCH --nodes=4\nsrun torchrun --nproc_per_node 8 -m torchtitan.train"
        " --job.config_file configs/a.toml --training.local-batch-size 3"
    )
    result = import_files(tmp_path, {"job.sh": script, "configs/a.toml": TORCHTITAN_CONFIG})
    assert_plan_values(result, {"cluster.nodes": 4, "batch.micro": 3, "batch.global": 96})


@pytest.mark.parametrize(
    ("content", "expected"),
    [
        (
            {"torch_autocast": {"enabled": True, "dtype": "bfloat16"}},
            {"training.precision": "bf16", "training.autocast": True},
        ),
        ({"train_batch_size": 12, "train_micro_batch_size_per_gpu": 1}, {"parallelism.data": 12}),
        (
            {"bf16": {"enabled": True}, "tensor_parallel": {"autotp_size": 2}},
            {"parallelism.tensor": 2},
        ),
        (
            {"bf16": {"enabled": True}, "data_types": {"grad_accum_dtype": "fp32"}},
            {"training.gradient_precision": "fp32"},
        ),
        ({"zero_optimization": {"stage": 0}}, {"synchronization.overlap": False}),
    ],
)
def test_deepspeed_settings_import_as_the_expected_plan_values(tmp_path, content, expected):
    result = import_files(tmp_path, {"a.json": json.dumps(content)}, "model.name=qwen3-0.6b")
    assert_plan_values(result, expected)


def test_deepspeed_auto_precision_is_reported_as_a_guess(tmp_path):
    content = {"bf16": {"enabled": "auto"}, "fp16": {"enabled": "auto"}}
    result = import_files(tmp_path, {"a.json": json.dumps(content)})
    assert has_warning(result, 'guessed training.precision = "bf16"')
    assert has_warning(result, "model.name")


@pytest.mark.parametrize("pp_size", [1, 2])
def test_torchtitan_disables_cuda_graph_with_pipeline_parallelism(pp_size):
    plan = Plan.from_mapping(
        {
            "model": {"name": "llama3-8b"},
            "batch": {"global": 16, "micro": 1},
            "parallelism": {"pipeline": pp_size},
            "training": {"library": "torchtitan-2026-08"},
            "cluster": {"device": "h100", "gpus_per_node": 8},
        }
    )
    assert plan.training.cuda_graph == (pp_size == 1)
