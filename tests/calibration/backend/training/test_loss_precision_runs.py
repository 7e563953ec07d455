"""A real run computes its loss in the plan's `model.loss_precision`."""

import pytest

torch = pytest.importorskip("torch")

from torch.overrides import TorchFunctionMode  # noqa: E402

from rehearsal.calibration.backend.models import build_module, get_loss_function  # noqa: E402
from rehearsal.calibration.backend.plan_support.plan_key_support import apply_backend_overrides  # noqa: E402
from rehearsal.calibration.backend.training.chunked_loss import build_chunked_loss  # noqa: E402
from tests.calibration.backend.small_plans import LLAMA, make_plan  # noqa: E402

CHANGES = {"training__precision": "bf16", "cluster__device": "a100", "model__loss_chunks": 2}


class LossDtypes(TorchFunctionMode):
    """Records the dtype of the logits that `cross_entropy` gets."""

    def __init__(self):
        super().__init__()
        self.dtypes = set()

    def __torch_function__(self, func, types, args=(), kwargs=None):
        if func is torch.nn.functional.cross_entropy:
            self.dtypes.add(args[0].dtype)
        return func(*args, **kwargs or {})


@pytest.mark.parametrize(
    ("precision", "dtype"), [("fp32", torch.float32), ("bf16", torch.bfloat16)]
)
def test_cross_entropy_reads_logits_of_the_stated_precision(precision, dtype):
    plan = apply_backend_overrides(make_plan(LLAMA, model__loss_precision=precision, **CHANGES))
    model = plan.build_model()
    module, shape = build_module(model).bfloat16(), model.shape
    targets = torch.zeros(2, shape.sequence_length, dtype=torch.long)
    hidden = torch.ones(*targets.shape, shape.hidden, dtype=torch.bfloat16)
    with LossDtypes() as seen:
        get_loss_function(model)(module(targets), targets)
        head = module.layers[-1]
        build_chunked_loss(head, shape)(hidden, targets)
    assert seen.dtypes == {dtype}
