"""A Slurm allocation reaches the training command through the scripts that start it."""

import pytest

from tests.simulator.interop.importing.helpers import has_warning, import_files

ARGUMENTS = "train.py --model_name_or_path gpt2 --per_device_train_batch_size 1"
TRAIN = f"torchrun --nnodes $SLURM_NNODES --nproc_per_node $SLURM_GPUS_ON_NODE {ARGUMENTS}"
HEADER = "#SBATCH --nodes=2\n#SBATCH --gres=gpu:4\n"
SCRIPTS = {
    "train.sh": TRAIN,
    "middle.sh": "bash train.sh",
    "job.sbatch": f"{HEADER}srun ./train.sh",
    "small.sbatch": "#SBATCH -N 1\n#SBATCH --gpus=8\nsrun bash middle.sh",
    "ranks.sh": f"python {ARGUMENTS}",
    "node.sh": TRAIN.replace("SLURM_NNODES", "SLURM_JOB_NUM_NODES"),
}
SIZE = "--nodes 2 --gpus-per-node 4"


@pytest.mark.parametrize(
    "command",
    [
        f'srun {SIZE} --ntasks-per-node 1 bash -c "./train.sh"',
        "srun -p gpu -l -N2 -c 8 --gres gpu:4 bash middle.sh --nodes 7",
        f"srun --container-image my.sqsh --container-mounts .:/app {SIZE} bash /app/train.sh",
        f"srun {SIZE} apptainer exec --nv my.sif bash -lc 'cd /work && bash train.sh'",
        f"{HEADER}srun bash middle.sh",
        f"{HEADER}srun -N1 -n1 bash node.sh",
        "sbatch job.sbatch",
        "sbatch --partition gpu --nodes 2 small.sbatch",
        f"sbatch {SIZE} --wrap 'srun bash train.sh'",
        "N=2\nsbatch <<END\n#SBATCH -N $N\n#SBATCH --gpus-per-node 4\nsrun train.sh\nEND",
        "salloc -N 2 srun --gpus-per-node=4 ./train.sh",
        f"salloc {SIZE} bash job.sbatch",
        "srun -N 2 -n 8 --gpus-per-task 1 bash ranks.sh",
        f"srun -N 1 --gres=gpu:1 python prepare.py\nsrun {SIZE} bash train.sh",
    ],
)
def test_allocation_reaches_the_inner_script(tmp_path, command):
    result = import_files(tmp_path, {"submit.sh": command, **SCRIPTS})
    assert (result.plan.cluster.nodes, result.plan.cluster.gpus_per_node) == (2, 4)
    assert not has_warning(result, "cluster.nodes")
    assert not has_warning(result, "cluster.gpus_per_node")


def test_only_sbatch_reads_the_header_of_an_inner_script(tmp_path):
    command = "srun -N 3 --gres=gpu:v100:2 bash job.sbatch"
    cluster = import_files(tmp_path, {"submit.sh": command, **SCRIPTS}).plan.cluster
    assert (cluster.nodes, cluster.gpus_per_node) == (3, 2)
    assert cluster.device.startswith("v100")
