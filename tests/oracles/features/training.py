"""Features of libraries, kernels, precisions and optimizers."""

from tests.oracles.base_plans import BOTH, dp_size, draw_keys
from tests.oracles.data_sheets import PEAK_TFLOPS


def liger(rng, plan):
    return {"model.kernels": "liger"} | draw_keys(rng, "model", fused_loss=[False])


def precision(rng, plan):
    name = rng.choice(list(PEAK_TFLOPS[plan["cluster.device"]]))
    keys = {"training.precision": name}
    if name == "fp8":
        scopes = ["experts", "dense"]
        keys |= draw_keys(rng, "training", 0.4, precision=["fp8-block"], quantized=scopes)
    return keys


def temporaries(rng, plan):
    keys = ("training.loss_parallel", "training.foreach")
    return {key: rng.random() < 0.5 for key in keys}


def library(rng, plan):
    names = """ddp deepspeed deepspeed deepspeed fms-fsdp fsdp hf-ddp hf-ddp-5 hf-fsdp
        horovod internevo llm-foundry maxtext megatron-bridge megatron-lm mxnet nanotron
        megatron-bridge-performance megatron-recipe nemo nemo-performance tensorflow
        torchtitan torchtitan-2026-08 torchtitan-compiled"""
    return {"training.library": rng.choice(names.split())}


def software(rng, plan):
    kernels = ["flash-1", "flash-2", "flash-3", "cudnn", "sdpa", "ck"]
    dispatchers = ["nccl", "deepep"]
    return draw_keys(rng, "training", attention_kernel=kernels, moe_dispatcher=dispatchers)


def offload(rng, plan):
    options = {"offload_activations": [True]}
    if plan.get("parallelism.zero") == 3:
        options["offload_parameters"] = [True]
    return {"training.offload": True} | draw_keys(rng, "training", 0.5, **options)


def optimizer(rng, plan):
    names = ["adam-8bit", "adafactor", "momentum", "muon", "sgd"]
    return {"training.optimizer": rng.choice(names)}


def cuda_graph(rng, plan):
    return {"training.cuda_graph": True}


def grouped_gemm(rng, plan):
    if "model.experts" not in plan:
        return {}
    name = rng.choice(["transformer-engine", "torch", "triton", "loop"])
    has_modules = name == "loop" and rng.random() < 0.5
    return {"training.grouped_gemm": name} | (
        {"training.stacked_experts": False} if has_modules else {}
    )


def unsloth(rng, plan):
    if rng.random() < 0.5:
        return {"model.kernels": "unsloth"}
    return plan.get("model.family") == "llama" and {"training.library": "unsloth"}


def moments_and_average(rng, plan):
    return draw_keys(rng, "training", 0.6, optimizer=["adam-bf16"], ema=[True])


def more_attention_kernels(rng, plan):
    kernel = rng.choice(["aiter", "triton", "efficient"])
    return "model.heads" in plan and {"training.attention_kernel": kernel}


def torchtitan_0_4(rng, plan):
    return "training.library" not in plan and {"training.library": "torchtitan-0.4"}


def moe_software(rng, plan):
    dispatchers = ["allgather", "deepep", "hybridep"]
    options = {"moe_dispatcher": dispatchers, "permute_fusion": [False], "router_fusion": [True]}
    return "model.experts" in plan and draw_keys(rng, "training", 0.6, **options)


def module_graphs(rng, plan):
    scopes = [["attention"], ["attention", "mlp", "router", "preprocess"]]
    return "model.heads" in plan and {"training.cuda_graph_modules": rng.choice(scopes)}


def optimizer_in_backward(rng, plan):
    library = plan.get("training.library", "fsdp")
    keys = {"training.optimizer_in_backward": True, "training.library": library}
    return (plan.get("parallelism.zero") == 3 or dp_size(plan) == 1) and keys


def offload_fraction(rng, plan):
    return "training.offload" in plan and {"training.offload_fraction": rng.choice([0.25, 0.8])}


def shared_expert_overlap(rng, plan):
    return "model.shared_experts" in plan and {"training.shared_expert_overlap": True}


def fp8_param_gather(rng, plan):
    has_fp8 = "fp8" in plan.get("training.precision", "")
    has_effect = has_fp8 and plan.get("parallelism.zero", 1) == 1 and dp_size(plan) > 1
    return has_effect and {"training.fp8_param_gather": True, "parallelism.zero": 1}


def tool(rng, plan):
    tools = {
        "hf-ddp": ["hf-trainer", "trl", "axolotl", "llama-factory", "ms-swift"],
        "hf-fsdp": ["hf-trainer", "trl", "axolotl"],
        "deepspeed": ["hf-trainer", "llama-factory", "openrlhf"],
        "fsdp": ["torchtune"],
    }
    if "rollout.prompts" in plan:
        tools = {
            "fsdp": ["verl", "nemo-rl"],
            "megatron-lm": ["verl", "slime"],
            "deepspeed": ["openrlhf", "trl"],
        }
    library = plan.get("training.library") or rng.choice(list(tools))
    return library in tools and {
        "training.library": library,
        "training.tool": rng.choice(tools[library]),
    }


def framework(rng, plan):
    return "training.library" not in plan and {
        "training.framework": rng.choice(["torch", "megatron"])
    }


def stored_precisions(rng, plan):
    dtypes = ["fp32", "fp16" if plan.get("training.precision") == "fp16" else "bf16"]
    options = dict.fromkeys(
        ("gradient_precision", "parameter_precision", "gradient_buffers"), dtypes
    )
    is_half = plan.get("training.precision") not in {"fp32", "tf32"}
    return is_half and draw_keys(
        rng, "training", 0.4, master_weights=BOTH, autocast=BOTH, **options
    )


def step_options(rng, _plan):
    names = """precision_aware_optimizer fused_accumulation gradient_copies
        launch_blocking set_to_none expandable_segments load_on_host post_validation"""
    return draw_keys(rng, "training", loss_copies=[3], **dict.fromkeys(names.split(), BOTH))


def lbfgs(rng, _plan):
    return {"training.optimizer": "lbfgs", "training.history": rng.choice([3, 20])}


def gradient_projection(rng, _plan):
    name = rng.choice(["galore", "galore-8bit", "apollo"])
    return {"training.optimizer": name, "training.projection_rank": rng.choice([8, 256])}


def small_optimizer(rng, _plan):
    return {"training.optimizer": rng.choice(["adam-fp32", "adam-mini", "came", "lion"])}


def amax_reduction(rng, plan):
    keys = {
        "model.kernels": "engine",
        "training.amax_reduction_group": rng.choice(["tensor", "stage"]),
    }
    has_fp8 = "fp8" in PEAK_TFLOPS.get(plan["cluster.device"], ())
    return has_fp8 and keys | {"training.precision": "fp8"}


def convolution(rng, plan):
    algorithms = ["direct", "gemm", "implicit-gemm", "winograd", "fft", "cudnn-5.0"]
    return "model.name" in plan and draw_keys(
        rng, "training", 0.7, convolution=algorithms, channels_last=BOTH
    )


def fixed_point(rng, plan):
    """Train an MLP in 16-bit fixed point, on an accelerator that computes in it."""
    keys = {"cluster.device": "diannao", "training.precision": "fixed16"}
    return (
        "model.widths" in plan
        and "run.prices" not in plan
        and keys | {"training.fraction": rng.choice([8, 14])}
    )
