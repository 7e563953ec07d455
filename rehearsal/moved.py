"""The current names of modules that have moved since a release.

A package's entry also covers the modules in it. A name may have moved several times, so the target
of one entry can be the old name of another.
"""


def _move(old_package: str, new_package: str, modules: str) -> dict[str, str]:
    """Return the entries of modules that kept their own names, given as one string of words."""
    return {f"{old_package}.{name}": f"{new_package}.{name}" for name in modules.split()}


def _group(package: str, **modules_by_subpackage: str) -> dict[str, str]:
    """Return the entries of modules that moved from a package into its subpackages."""
    moved: dict[str, str] = {}
    for subpackage, modules in modules_by_subpackage.items():
        moved |= _move(package, f"{package}.{subpackage}", modules)
    return moved


_SIMULATOR = "rehearsal.simulator"
_CALIBRATION = "rehearsal.calibration"
_BACKEND = f"{_CALIBRATION}.backend"
_TOOLS = f"{_CALIBRATION}.tools"

MOVED = {
    # `simulator` and `calibration` were top-level packages before `rehearsal` held them.
    "calibration": _CALIBRATION,
    "simulator": _SIMULATOR,
    "simulator.__main__": "rehearsal.__main__",
    # The layers of the simulator.
    **_group(
        _SIMULATOR,
        planning="plan",
        prediction="collective_benchmark intervals results",
        output="plot reporting",
    ),
    **_group(
        f"{_SIMULATOR}.planning",
        hardware="cluster_builder node_devices nvlink_domains pcie_hosts shm_transport"
        " topology_file",
        model_setup="block_selection captured_models layer_settings model_builder"
        " model_customization model_source moe_dispatcher moe_implementation replicated_layers"
        " transformers_tp",
        network="auto_algorithm cluster_graph neighbor_graphs node_traffic non_blocking_network"
        " random_draws sites topology_defaults unseen_links worker_layout",
        post_training="objectives response_lengths_file role_plans rollout_layout",
        precision="adapter_precision dtype_sizes gradient_precision low_precision",
    ),
    **_move(f"{_SIMULATOR}.analyses", f"{_SIMULATOR}.prediction.sweeping", "dominance ratio_range"),
    # The descriptions of models.
    **_group(
        "rehearsal.models",
        attention_layers="attention attention_softmax compressed_attention context_parallel"
        " flash_attention hf_indexer kv_cache state_space_mixer state_space_scan",
        built_in="hf_model_ids non_transformer_catalogue open_weight_models published_transformers",
        elementwise="elementwise_costs elementwise_functions memory_passes",
        experts="moe moe_permutation moe_routing",
        fine_tuning="fake_quantization linear_module_names lora objective_heads quantization",
        non_transformers="autoencoder cross_entropy dlrm lstm mlp",
        transformer_layers="feed_forward hf_implementation hf_tensor_parallel"
        " multi_token_prediction selective_recompute transformer transformer_elementwise"
        " transformer_shape transformer_traits vision_encoder vision_shape",
    ),
    # The real backend.
    f"{_CALIBRATION}.torch_engine": _BACKEND,
    f"{_CALIBRATION}.modules": f"{_BACKEND}.models",
    f"{_CALIBRATION}.emulation": f"{_BACKEND}.network",
    f"{_CALIBRATION}.private_api": f"{_BACKEND}.private_api",
    **_group(
        _BACKEND,
        communication="flat_tensors p2p_collectives process_groups",
        measuring="comm_accounting dispatch_recorder measurement run_report step_profiler"
        " trace_overlay",
        network="emulated_cluster",
        plan_support="attention_choice plan_checks plan_key_support",
        training="batches chunked_loss datasets fixed_point forward_backward gradient_sync"
        " local_model mixed_precision module_trainer muon objective_training optimizers trainer"
        " training_task",
        validating="dry_run fake_ranks hardware_match loss_check memory_comparison single_process"
        " validation",
    ),
    # The maintainers' programs.
    **_group(_CALIBRATION, tools="fitting host_time single_kernels studies"),
    **_move(
        f"{_CALIBRATION}.scoring", f"{_TOOLS}.fitting", "intervals measured_ratios ratio_ranges"
    ),
    **_move(f"{_BACKEND}.network", f"{_TOOLS}.tcp_flows", "__main__ agent flow_prediction traffic"),
    **_move(f"{_SIMULATOR}.cli", f"{_TOOLS}.manual", "api_reference command_reference"),
    f"{_CALIBRATION}.torch_engine.studies": f"{_TOOLS}.studies",
    f"{_CALIBRATION}.machine.study": f"{_TOOLS}.step_study",
    f"{_CALIBRATION}.scoring.kernels": f"{_TOOLS}.component_scores",
}


def current_name(name: str) -> str | None:
    """Return the current name of a moved module, or None for any other module."""
    # The longest prefix decides, since a module may have left a package that moved too.
    prefix = name
    while prefix and prefix not in MOVED:
        prefix = prefix.rpartition(".")[0]
    if not prefix:
        return None
    new_name = MOVED[prefix] + name.removeprefix(prefix)
    return current_name(new_name) or new_name
