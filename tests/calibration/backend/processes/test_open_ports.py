"""The manual's commands for one node, and exported scripts, listen only on loopback.

Each runs in namespaces of its own, on a node whose name resolves to an address on a network
interface, where Gloo would listen by default. To be cheap, it gets a tiny plan and CPUs. So these
tests cannot show where NCCL listens on real GPUs, only that its ranks are told to use loopback. Nor
do they start Ray, Slurm or MPI.
"""

import json
import re
import subprocess
import sys
from importlib.util import find_spec
from ipaddress import ip_address
from pathlib import Path

import pytest

pytest.importorskip("torch")

from rehearsal import Plan, export_plan
from rehearsal.calibration.backend.emulated_network.capabilities import (
    UNSHARE_FLAGS,
    probe_support,
    search_path,
)
from rehearsal.calibration.backend.processes.launch import detect_launch
from rehearsal.simulator.interop.exporting.one_rank import export_one_rank
from tests.calibration.backend.small_plans import MLP, make_plan
from tests.calibration.backend.worlds import build_child_environment
from tests.calibration.one_rank.test_one_rank_job import dense_plan
from tests.manual.test_docs import PAGES, code_blocks

NODE_ADDRESS = "10.9.0.1"
SET_UP_NODE = f"""
mount -t proc proc /proc
printf '127.0.0.1 localhost\\n{NODE_ADDRESS} node0\\n' > hosts; mount --bind hosts /etc/hosts
hostname node0
ip link add eth0 type veth peer name eth1; ip address add {NODE_ADDRESS}/24 dev eth0
for name in lo eth0 eth1; do ip link set $name up; done
"""
STARTS_RANKS = re.compile(
    r"^(torchrun|srun|mpirun|bash|python -m rehearsal\.calibration|simulate (run|validate))\b"
    r"|^simulate calibrate(?!.*--(from-|refit))"
)
HAS_SEVERAL_NODES = re.compile(r"--n?nodes[ =](?!1\b)|--map-by ppr")
CHEAPER = {
    r"\s+#.*": "",
    r" --(set|over|plot|out) \S+": "",
    r"python -m rehearsal\.calibration\.mock_gpu ": "",
    r"\S+\.toml(?=.*--library)": "library.toml",
    r"\S+\.toml(?=.*emulated)": "two-nodes.toml",
    r"(?!library|two-nodes)(?<= )\S+\.toml": "plan.toml",
    r" --device cuda": "",
    r"--nproc-per-node \S+": "--nproc-per-node 2",
    r"gpu_suite \S+": "gpu_suite results --device cpu --grid toy",
}
ROLLOUT = {
    "prompts": 16,
    "samples_per_prompt": 4,
    "prompt_length": 64,
    "response_length": 32,
    "max_response_length": 64,
}


def list_one_node_commands():
    """Return the manual's commands that start ranks on one node, for tiny plans on CPUs."""
    blocks = [block for page in PAGES for block in code_blocks(page, "sh")]
    lines = [line for block in blocks if "#SBATCH" not in block for line in block.splitlines()]
    commands = set()
    for line in lines:
        if STARTS_RANKS.search(line) and not HAS_SEVERAL_NODES.search(line):
            command = line
            for pattern, replacement in CHEAPER.items():
                command = re.sub(pattern, replacement, command)
            commands.add(command)
    return sorted(commands)


def list_addresses(folder, command, linger_s=2):
    """Return where a command listens. It must succeed, unless it is stopped after it listens."""
    if reason := probe_support().unavailable_reason:
        pytest.skip(reason)
    environment = build_child_environment()
    del environment["GLOO_SOCKET_IFNAME"]
    environment["PATH"] = f"{Path(sys.executable).parent}:{search_path()}"
    environment |= {"PYTHON": sys.executable, "HF_HUB_OFFLINE": "1"}
    options = {"cwd": folder, "env": environment, "capture_output": True, "text": True}
    unshare = ["unshare", *UNSHARE_FLAGS, "--mount", "--uts", "bash", "-ec"]
    probe = subprocess.run([*unshare, SET_UP_NODE], check=False, **options)
    if probe.returncode:
        pytest.skip(f"this machine cannot set up such a node: {probe.stderr}")
    make_plan(MLP).save(folder / "plan.toml")
    watcher = [sys.executable, Path(__file__).with_name("watch_ports.py"), command, str(linger_s)]
    process = subprocess.run(
        [*unshare, f'{SET_UP_NODE} exec "$@"', "-", *watcher], check=True, timeout=280, **options
    )
    seen = json.loads(process.stdout)
    assert seen["exit_code"] in {0, None}, process.stderr
    return seen["addresses"]


def is_loopback(address):
    return ip_address(address).is_loopback


def test_the_manual_has_such_commands():
    assert {"simulate validate plan.toml", "bash one-rank.sh"} <= set(list_one_node_commands())


@pytest.mark.parametrize("command", list_one_node_commands())
def test_commands_of_the_manual_listen_only_on_loopback(tmp_path, command):
    if re.search(r"--library|one-rank\.sh", command):
        pytest.importorskip("accelerate")
        plan = Plan.from_mapping(dense_plan("hf-ddp"))
        plan.save(tmp_path / "library.toml")
        (tmp_path / "one-rank.sh").write_text(export_one_rank(plan))
    two_nodes = make_plan(MLP, nodes=2, gpus_per_node=1, link="ethernet-10")
    two_nodes.save(tmp_path / "two-nodes.toml")
    is_short = command == "simulate validate plan.toml"
    addresses = list_addresses(tmp_path, command, 200 if is_short else 2)
    assert all(map(is_loopback, addresses)), addresses
    # These connect several ranks, so an empty list would mean that the watcher is blind.
    assert addresses or not (is_short or command.endswith("--shrink"))


@pytest.mark.parametrize(
    ("variables", "expected"),
    [
        ("MASTER_ADDR=127.0.0.1", ["127.0.0.1"]),
        ("MASTER_ADDR=node0 LOCAL_WORLD_SIZE=2", ["127.0.0.1"]),
        ("MASTER_ADDR=node0", [NODE_ADDRESS, "127.0.0.1"]),
    ],
    ids=["loopback", "one node", "unknown nodes"],
)
def test_the_store_listens_only_at_the_jobs_address(tmp_path, variables, expected):
    rank = f"{variables} WORLD_SIZE=2 MASTER_PORT=29500 simulate run plan.toml --steps 1"
    assert list_addresses(tmp_path, f"RANK=1 {rank} & RANK=0 {rank}", 200) == expected


def test_srun_and_mpirun_meet_on_loopback_if_they_have_one_node():
    srun = {"SLURM_STEP_NUM_TASKS": "8", "SLURM_STEP_NUM_NODES": "1", "SLURM_STEP_NODELIST": "a"}
    srun |= {f"SLURM_{name}": "0" for name in ("JOB_ID", "STEP_ID", "PROCID", "NODEID", "LOCALID")}
    mpirun = {f"OMPI_COMM_WORLD_{name}": "2" for name in ("RANK", "SIZE", "LOCAL_SIZE")}
    assert [detect_launch(each).address for each in (srun, mpirun)] == ["127.0.0.1"] * 2


def test_ranks_of_one_node_tell_nccl_to_use_loopback(tmp_path):
    (tmp_path / "job.py").write_text(
        "from rehearsal.calibration.backend.processes.torchrun import join_launched_job\n"
        "from tests.calibration.backend.worlds import get_nccl_interface\n"
        "assert join_launched_job().run(get_nccl_interface, 'gloo', timeout=60) == ['lo']\n"
    )
    command = "RANK=0 WORLD_SIZE=1 MASTER_ADDR=node0 MASTER_PORT=29500 python job.py"
    assert list_addresses(tmp_path, command, 200) == ["127.0.0.1"]


@pytest.mark.skipif(not find_spec("accelerate"), reason="needs accelerate")
def test_exported_python_script_listens_only_on_loopback_if_started_as_it_says(tmp_path):
    plan = Plan.from_mapping(dense_plan("hf-ddp")).replace(gpus_per_node=2, global_=2)
    script = export_plan(plan, "transformers")
    (tmp_path / "train.py").write_text(script)
    (launcher,) = re.findall(r"^# +(.*torchrun .*) THIS_FILE$", script, re.MULTILINE)
    assert list_addresses(tmp_path, f"{launcher} train.py --steps 2", 200) == ["127.0.0.1"]


@pytest.mark.parametrize(
    "target",
    [
        "megatron-lm",
        "torchtitan",
        "torchtitan-0.4",
        "transformers",
        "accelerate",
        "deepspeed",
        "verl",
    ],
)
def test_every_export_for_one_node_keeps_gloo_and_nccl_on_loopback(target):
    plan = Plan(
        model={"name": "llama3-8b"},
        batch={"global": 64, "micro": 1},
        device="h100",
        gpus_per_node=8,
        zero=1,
    )
    if target == "verl":
        plan = plan.replace(objective="grpo", rollout=ROLLOUT, micro=None, zero=3)
    elif target != "megatron-lm":
        plan = plan.replace(zero=3)
    text = export_plan(plan, target)
    assert re.findall(r'(GLOO|NCCL)_SOCKET_IFNAME(?:=|": ")lo', text)[:2] == ["GLOO", "NCCL"]
    assert "--standalone" not in text
    assert ("RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER=0" in text) == (target == "verl")
    assert "SOCKET_IFNAME" not in export_plan(plan.replace(nodes=2, link="infiniband-ndr"), target)
