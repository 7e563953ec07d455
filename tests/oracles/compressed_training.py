"""Data-parallel SGD with compressed gradients, in one process and in NumPy.

It follows the papers' formulas on dense vectors, without bytes or collectives. Only the
random numbers are shared with the backend: the indices of random-k, and PowerSGD's
first Q.
"""

import numpy as np
import torch

from rehearsal.calibration.modules import build, example_batch, loss
from rehearsal.calibration.torch_engine.optimizers import make_optimizer
from tests.oracles.single_process import named_values


def scaled_sign(values):
    return np.abs(values).mean() * np.where(values >= 0, 1.0, -1.0)


class Exchange:
    """The mean of the rows of a matrix, one per rank, under a plan's compression."""

    def __init__(self, keys, shapes):
        self.keys, self.shapes = keys, shapes
        self.error, self.second_error, self.factors, self.step = 0.0, 0.0, {}, 0

    def __call__(self, rows):
        self.step += 1
        if self.keys.compression in {"fp16", "bf16"}:
            dtype = torch.half if self.keys.compression == "fp16" else torch.bfloat16
            return torch.tensor(rows / len(rows)).to(dtype).sum(0).double().numpy()
        if self.keys.compression == "one-bit":
            return self.one_bit(rows)
        rows = rows + self.error
        if self.keys.compression == "power-sgd":
            return self.power_sgd(rows)
        sent = np.stack([self.compressed(row) for row in rows])
        self.error = rows - sent
        return sent.mean(0)

    def compressed(self, row):
        if self.keys.compression == "sign":
            return scaled_sign(row)
        order = np.argsort(-np.abs(row))
        if self.keys.compression == "random-k":
            generator = torch.Generator().manual_seed(self.step)
            order = torch.randperm(len(row), generator=generator).numpy()
        kept = order[: round(self.keys.compression_share * len(row))]
        return np.where(np.isin(np.arange(len(row)), kept), row, 0.0)

    def one_bit(self, rows):
        ranks, length = rows.shape
        padded = np.pad(rows, ((0, 0), (0, -length % ranks)))
        chunks = padded.reshape(ranks, ranks, -1) + self.error
        sent = np.apply_along_axis(scaled_sign, 2, chunks)
        means = sent.mean(0) + self.second_error
        returned = np.apply_along_axis(scaled_sign, 1, means)
        self.error, self.second_error = chunks - sent, means - returned
        return returned.ravel()[:length]

    def power_sgd(self, rows):
        if not self.factors:
            torch.manual_seed(np.random.RandomState(0).randint(1_000_000_000))
        mean, begin = rows.mean(0), 0
        self.error = np.zeros_like(rows)
        for shape in self.shapes:
            own, begin = slice(begin, begin + shape.numel()), begin + shape.numel()
            if len(shape) == 1:
                continue
            matrix = mean[own].reshape(shape)
            if begin not in self.factors:
                rank = self.keys.compression_rank
                self.factors[begin] = torch.randn(shape[1], rank).numpy()
            left, _ = np.linalg.qr(matrix @ self.factors[begin])
            self.factors[begin] = matrix.T @ left
            mean[own] = (left @ self.factors[begin].T).ravel()
            self.error[:, own] = rows[:, own] - mean[own]
        return mean


def trained(plan, steps, order=list, per_node=1):
    """Parameters of an MLP after some steps.

    Args:
        plan: with compression, and with one bucket.
        steps: of the optimizer.
        order: from the parameters in forward order to the order in the bucket.
        per_node: ranks that first average, and then compress one shard each.
    """
    model, ranks = plan.build_model(), plan.world_size
    network = build(model)
    parameters = order(list(network.parameters()))
    optimizer = make_optimizer(plan, parameters)
    shapes = [each.shape for each in parameters]
    exchanges = [Exchange(plan.synchronization, shapes) for _ in range(per_node)]
    for step in range(steps):
        inputs, targets = example_batch(model, plan.batch.global_, seed=step)
        rows = []
        for pair in zip(inputs.chunk(ranks), targets.chunk(ranks), strict=True):
            own = torch.autograd.grad(loss(model)(network(pair[0]), pair[1]), parameters)
            rows.append(np.concatenate([each.flatten().double() for each in own]))
        of_nodes = np.reshape(rows, (ranks // per_node, per_node, -1)).mean(1)
        shards = zip(exchanges, np.split(of_nodes, per_node, 1), strict=True)
        mean = torch.tensor(np.concatenate([mean_of(own) for mean_of, own in shards]))
        parts = mean.float().split([shape.numel() for shape in shapes])
        for parameter, part in zip(parameters, parts, strict=True):
            parameter.grad = part.view_as(parameter)
        optimizer.step()
    return named_values(network)
