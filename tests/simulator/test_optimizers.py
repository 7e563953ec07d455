"""What optimizers keep and move per parameter, by hand."""

import pytest

from rehearsal.models.tensors import tensors
from rehearsal.models.work import Work
from rehearsal.simulator.errors import PlanError
from rehearsal.simulator.lowering.formats import optimizer_bytes, optimizer_traffic, working_bytes
from rehearsal.simulator.lowering.replicas.orthogonalisation import orthogonalisation
from rehearsal.simulator.lowering.replicas.states import host_update
from rehearsal.simulator.prediction.memory.peak import memory
from rehearsal.simulator.prediction.step.job import arrange, prepare
from rehearsal.simulator.pricing.host_rates import host_rates
from rehearsal.simulator.primitives.workload import Message
from tests.laws.small_plans import plan

PAIRS = 5


@pytest.mark.parametrize(
    ("optimizer", "states"),
    [("sgd", 0), ("momentum", 1), ("adagrad", 1), ("adam", 2), ("lbfgs", 2 * PAIRS + 2)],
)
@pytest.mark.parametrize(("zero", "shards"), [(0, 1), (1, 4)])
def test_states_are_fp32_beside_a_master_copy(optimizer, states, zero, shards):
    """Adagrad sums squares; L-BFGS has n steps, n differences of gradients, the last
    gradient and the direction. ZeRO divides them all.
    """
    small = plan(data=4).replace(
        {"training.optimizer": optimizer, "training.history": PAIRS, "parallelism.zero": zero}
    )
    held = memory(arrange(small))[0]
    parameters = held.weights / 2
    assert held.optimizer == 4 * (states + 1) * parameters / shards


def test_lbfgs_reads_its_pairs_twice():
    """fp32: weight read and written, gradient read, cleared (4 passes), direction read;
    a pair takes 2 dot products of 2 vectors and 2 sums of 3; the new pair (3 and 2),
    scaling (2) and keeping the gradient (2) are 9 more.
    """
    passes = 4 + 1 + 2 * (2 + 3) * PAIRS + 9
    assert optimizer_traffic("lbfgs", "fp32", "fp32", PAIRS) == 4 * passes
    assert optimizer_bytes("lbfgs", "fp32", PAIRS) == 4 * (2 * PAIRS + 2)
    assert working_bytes("lbfgs") == 4


def test_adagrad_moves_what_momentum_does():
    """Weight and one state read and written, gradient read and cleared: 6 passes."""
    assert optimizer_traffic("adagrad", "fp32", "fp32") == 4 * 6
    assert optimizer_traffic("momentum", "fp32", "fp32") == 4 * 6


def test_only_adam_like_states_are_left_out_of_the_step():
    assert working_bytes("adam") == 0


def test_narrow_states_are_bytes_with_scales_or_nothing():
    """Two numbers of a byte, of which 256 share four; sums by row and column."""
    assert optimizer_bytes("adam-8bit", "fp32") == 2 * (1 + 4 / 256)
    assert optimizer_bytes("adam-8bit", "bf16") == 4 + 2 * (1 + 4 / 256)
    assert optimizer_bytes("adafactor", "fp32") == 0
    assert optimizer_bytes("adafactor", "bf16", has_master=False) == 0
    # What sgd moves, and both states read and written; or three passes more.
    plain = optimizer_traffic("sgd", "fp32", "fp32")
    assert optimizer_traffic("adam-8bit", "fp32", "fp32") == plain + 4 * (1 + 4 / 256)
    assert optimizer_traffic("adafactor", "fp32", "fp32") == plain + 4 * 3


@pytest.mark.parametrize(("zero", "shards"), [(0, 1), (1, 4)])
def test_muon_orthogonalises_each_matrix_once(zero, shards):
    small = plan(data=4).replace({"training.optimizer": "muon", "parallelism.zero": zero})
    job = arrange(small)
    model = job.model
    matrices = [
        tensor.shape
        for layer in model.layers
        if layer.role == "block"
        for operator in layer.operators
        for tensor in tensors(operator)
        if len(tensor.shape) == 2
    ]
    sides = [(min(shape), max(shape)) for shape in matrices]
    flop = sum(5 * 2 * (2 * m * m * n + m**3) for m, n in sides)
    items = list(orthogonalisation(small, job.stages))
    works = [item for item in items if isinstance(item, Work)]
    assert sum(work.flop for work in works) == pytest.approx(flop / shards)
    sent = [item.size for item in items if isinstance(item, Message)]
    numbers = sum(m * n for m, n in sides)
    assert sent == [2 * numbers / 4] * 2 * (shards > 1)


@pytest.mark.parametrize(("zero", "shards"), [(0, 1), (2, 4)])
def test_states_on_the_host_are_copied_to_and_updated_there(zero, shards):
    """T = (2 + 2) P / link + 32 P / memory: Adam's 8 passes in fp32."""
    small = plan(data=4).replace({"training.offload": True, "parallelism.zero": zero})
    job = prepare(small)
    held = memory(job)[0]
    assert (held.optimizer, held.updating) == (0, 0)
    updated = job.model.parameters / shards
    rates = host_rates(job.cluster, job.pricer.profile)
    price = job.pricer.item(host_update(small, updated), "step")
    assert price.busy == pytest.approx(updated * (4 / rates.copy + 32 / rates.update))
    (ended,) = [op for op in job.workload.ops if op.name == "optimizer"]
    assert ended.body.items[-1] == host_update(small, updated)


def test_muon_updates_on_devices_only():
    """Its products of matrices are priced on devices, where no states are."""
    keys = {"training.offload": True, "training.optimizer": "muon"}
    with pytest.raises(PlanError, match=r"training\.offload"):
        plan(data=4).replace(keys)
